"""Which copy is asked, after how long, and how often."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from clientside import BUCKETS, A, B, C, Desk, Script, key_in, reply, table, values
from msgspec.structs import replace

from p2pkv.calls.operations.hedging import Hedging, ResponseProgress, which_copies
from p2pkv.clock import MILLISECOND_NS as MS
from p2pkv.protocol import wire
from p2pkv.protocol.requests import OVERDUE
from p2pkv.protocol.wire import Kind, Status

KEYS = [key_in(0), key_in(1)]


def ring(revision: int = 1, backups: Any = ([B], [C])) -> wire.Table:
    return table(members=[A, B, C], backups=backups * (BUCKETS // 2), revision=revision)


@pytest.fixture
def desk() -> Desk:
    desk = Desk(ring())
    for member in A, B, C:
        desk.router.welcomed(wire.Welcome(member, 1, wire.Abilities()))
    return desk


def is_hedged(script: Script) -> bool:
    """What a driver does when A has been silent for 50 ms."""
    if script.effect.hedge is None:
        return False
    script.desk.router.hedging.overdue(A, 50 * MS, script.desk.now)
    if hedged := script.effect.hedge(script.requests):
        script.send([OVERDUE])
    return bool(hedged)


@pytest.mark.parametrize(
    ("lost", "late", "fit", "asked"),
    [
        ([], [], [B, C], A),
        ([], [A], [B, C], B),
        ([], [A, B], [B, C], C),
        ([], [A, B, C], [B, C], A),
        ([], [A], [], A),
        ([B], [A], [B], A),
        ([A], [], [], B),
    ],
)
def test_replica_selection_avoids_failed_and_slow_nodes(
    lost: Any, late: Any, fit: Any, asked: Any
) -> None:
    assert which_copies([(A, B, C)], lost, late, fit) == [asked]


def test_a_slow_nodes_sub_requests_are_balanced_among_the_batchs_other_nodes() -> None:
    copies, fit = [(0, 1)] * 4 + [(1, 3, 2)] * 6 + [(2, 0)] * 2, {0, 1, 2, 3}
    assert sorted(which_copies(copies, set(), {0}, fit)) == [1] * 6 + [2] * 6
    assert which_copies(copies, set(), {3}, fit) == [nodes[0] for nodes in copies]


@pytest.mark.parametrize("mean_ms", [3, 20])
def test_the_hedge_delay_converges_to_the_tail_latency(mean_ms: int) -> None:
    hedging, chance, overdue = Hedging(), Random(1), 0
    for turn in range(20_000):
        hedging.asked(1)
        if (silence := int(chance.expovariate(1 / mean_ms) * MS)) > hedging.delay_ns:
            hedging.overdue(str(turn % 8), silence, turn * 100 * MS)
            overdue += 1
    assert 40 < overdue < 200
    assert 2 * mean_ms < hedging.delay_ns / MS < 15 * mean_ms


def test_an_always_slow_node_is_avoided_and_does_not_raise_the_hedge_delay() -> None:
    hedging, asked = Hedging(), 0
    for now in range(0, 60_000 * MS, 20 * MS):
        if A not in hedging.late(now):
            hedging.overdue(A, 20 * MS, now)
            asked += 1
    assert 6 < asked < 20
    assert hedging.delay_ns < 10 * MS


@pytest.mark.parametrize(
    ("size", "ms", "lags"),
    [(1000, 30, False), (1000, 40, True), (10, 30, False), (10, 40, True), (9000, 200, False)],
)
def test_a_node_lags_if_it_responds_much_more_slowly_than_the_rest_of_the_batch(
    size: int, ms: int, lags: bool
) -> None:
    flows = {
        A: ResponseProgress(size, ms * MS),
        B: ResponseProgress(1000, 10 * MS),
        C: ResponseProgress(1000, MS),
    }
    assert Hedging().lagging(flows) == ({A} if lags else set())


def test_a_slow_sender_is_avoided_until_it_recovers_and_then_few_batches_are_sampled() -> None:
    hedging = Hedging()

    def minute(number: int, ms: int) -> tuple[int, int]:
        asked = watched = 0
        for now in range(number * 60_000 * MS, (number + 1) * 60_000 * MS, 100 * MS):
            flows = {
                A: ResponseProgress(1, ms * MS),
                B: ResponseProgress(1, 10 * MS),
                C: ResponseProgress(1, 10 * MS),
            }
            flows = {to: flow for to, flow in flows.items() if to not in hedging.late(now)}
            asked += A in flows
            if hedging.watches(now):
                watched += 1
                hedging.compare(flows, now)
        return asked, watched

    assert minute(0, 100)[0] < 30
    assert minute(1, 10)[0] >= 500
    assert minute(2, 10) in ((600, 35), (600, 36))


@pytest.mark.parametrize("of_copies", [b"v", Status.NOT_PRIMARY])
@pytest.mark.parametrize("pause_s", [0.001, 30])
def test_hedging_adds_at_most_two_percent_more_requests(
    desk: Desk, of_copies: Any, pause_s: float
) -> None:
    requests = 0
    for _ in range(2000):
        script = desk.start(desk.ops.batch_get(KEYS))
        while not script.done:
            requests += len(script.requests)
            if script.requests[0].to != A:
                script.answer(values(of_copies), values(of_copies))
            elif not is_hedged(script):
                script.answer(values(b"v", b"v"))
        assert script.pass_time(pause_s).result == [b"v", b"v"]
    assert 2030 < requests <= 2040 + 1, "the last call may be in debt"
    assert not desk.router.failing_nodes, "slow is not dead"


def test_no_hedged_read_uses_a_ring_older_than_a_delete(desk: Desk) -> None:
    desk.router.hedging.asked(1000)
    desk.start(desk.ops.delete(KEYS[0])).answer(replace(reply(wire.Statuses(b"")), revision=2))
    script = desk.start(desk.ops.get(KEYS[0]))
    assert is_hedged(script)
    assert script.routes().request.to == A, "who was asked for the ring had no newer one"
    script = desk.start(desk.ops.get(KEYS[0]))
    assert script.routes(ring(2, ([C], [C]))).request.to == C


def test_a_prefix_is_located_in_one_round_trip_with_loads() -> None:
    desk = Desk(table([A, B] * (BUCKETS // 2)))
    keys = [key_in(bucket) for bucket in range(5)]
    matches = [reply(wire.Matched(count, Status.MISS)) for count in (3, 1)]
    loads = {A: {"load_ratio": 0.5}, B: {}}
    for questions in 2, 0:
        script = desk.start(desk.ops.locate_prefix(keys))
        asked = [r.to for r in script.requests if r.kind == Kind.STATS]
        script.answer(*matches, *[reply(wire.NodeStats(m, {}, loads[m])) for m in asked])
        assert (len(asked), script.result) == (questions, (3, {"a": (2, 0.5), "b": (1, None)}))
