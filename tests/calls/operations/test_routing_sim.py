"""What a caller may rely on, in a cluster where anything goes wrong at any time.

Each test runs many random schedules; a failing one prints its seed, and ``P2PKV_SEED`` runs that
one alone.
"""

from __future__ import annotations

import contextlib
import os
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import pairwise
from random import Random
from typing import Any

import pytest
from msgspec.structs import force_setattr
from seeds import schedules
from simcluster import LIMITS, Mishaps, SimCluster

from p2pkv.calls.operations.client_calls import Operations, ScanCursor
from p2pkv.clock import SECOND_NS
from p2pkv.config import ClientConfig
from p2pkv.errors import (
    BatchError,
    DeadlineExceeded,
    Indeterminate,
    OutOfRange,
    P2PKVError,
    Stalled,
    Unreachable,
)
from p2pkv.protocol.buffers import copy
from p2pkv.protocol.wire import Kind, PutOptions, Status
from p2pkv.ring import bucket_of

pytestmark = pytest.mark.slow

SCHEDULES = int(os.environ.get("P2PKV_SCHEDULES", "400"))
"""The long run has this many schedules for each test."""
ENDS = (Unreachable, DeadlineExceeded, Stalled, Indeterminate)

NETWORK = {
    "refused": 0.05,
    "lost": 0.05,
    "answer_lost": 0.05,
    "late": 0.05,
    "silence": 0.02,
    "twice": 0.05,
}
RING = {"ring": 0.2, "stall": 0.05}
EVERYTHING = {**NETWORK, **RING, "crash": 0.03, "forget": 0.02}


@pytest.fixture(params=[40, pytest.param(SCHEDULES, marks=pytest.mark.long)], ids=["few", "many"])
def seeds(request: pytest.FixtureRequest) -> Sequence[int]:
    only = os.environ.get("P2PKV_SEED")
    return [int(only)] if only else schedules(request.param)


class Caller:
    """A client of a simulated cluster, which checks each call against what really happened."""

    def __init__(self, seed: int, trouble: Mishaps, timeout_s: float = 3.0) -> None:
        self.timeout_s = timeout_s
        self.random = Random(seed)
        self.cluster = SimCluster(self.random, trouble=trouble)
        config = ClientConfig(seeds=("tcp://seed:1",), timeout_s=timeout_s)
        force_setattr(config, "limits", LIMITS)  # smaller than anybody may set
        self.ops = Operations(config, self.cluster.clock, self.random, copy)
        self.keys = [b"k%d" % i for i in range(12)] + [b"{t}%d" % i for i in range(4)]
        self.calls = 0
        self.endings: set[type] = set()

    def value(self, key: bytes) -> bytes:
        """A value that tells its key and its call, of any size."""
        self.calls += 1
        room = self.random.choice([0, 0, 5, 40, 100, 300])
        return b"%s#%d#%s" % (key, self.calls, self.random.randbytes(self.random.randint(0, room)))

    def parts(self, value: bytes) -> list[bytes]:
        """The value in pieces."""
        marks = sorted(self.random.choices(range(len(value) + 1), k=3))
        return [value[a:b] for a, b in pairwise([0, *marks, len(value)])]

    def some_keys(self) -> list[bytes]:
        return self.random.sample(self.keys, self.random.randint(1, len(self.keys)))

    def call(self, operation: Any, keys: list[bytes]) -> list[Any]:
        """Outcomes of a batch: results and exceptions."""
        cluster = self.cluster
        cluster.watch(keys)
        cluster.executed.clear()
        begin = cluster.now
        try:
            outcomes = list(cluster.run(operation))
        except BatchError as e:
            outcomes = e.results
        assert cluster.now <= begin + self.timeout_s * SECOND_NS, "ended late"
        for key, outcome in zip(keys, outcomes, strict=True):
            if isinstance(outcome, P2PKVError) and not isinstance(outcome, OutOfRange):
                assert isinstance(outcome, ENDS), repr(outcome)
                assert repr(key) in str(outcome)
                self.endings.add(type(outcome))
                if isinstance(outcome, Indeterminate):
                    assert key in cluster.unanswered, f"{outcome}, but nothing was lost"
        return outcomes

    def executions(self, key: bytes, *kinds: Kind) -> list[Any]:
        """What was carried out for a key, in order; each at most once per generation."""
        found = [e for e in self.cluster.executed if e.key == key and e.kind in kinds]
        generations = [e.generation for e in found]
        assert generations == sorted(set(generations)), f"{key!r} ran twice in one generation"
        return found

    def lives(self, execution: Any) -> bool:
        """Whether what it did has not gone with its generation since."""
        from p2pkv import ring

        bucket = ring.bucket_of(execution.key, self.cluster.bucket_count)
        return bool(self.cluster.generations[bucket] == execution.generation) and (
            self.cluster.owners[bucket] is not None
        )

    # -- one call of each kind, with what must be true of it

    def put(self) -> None:
        if_absent = self.random.random() < 0.5
        items = {key: self.value(key) for key in self.some_keys()}
        options = PutOptions(if_absent=if_absent)
        if self.random.random() < 0.5:
            operation = self.ops.batch_put(items, options)
        else:
            parts = [self.parts(value) for value in items.values()]
            operation = self.ops.batch_put_from(items, parts, options)
        outcomes = self.call(operation, list(items))
        for (key, value), outcome in zip(items.items(), outcomes, strict=True):
            ran = self.executions(key, Kind.PUT, Kind.COMMIT)
            assert all(e.value == value for e in ran), "another key's value"
            stored = [e for e in ran if not e.status]
            if outcome == 1:
                assert ran[-1].status == Status.OK
            elif outcome == 0 and isinstance(outcome, int):
                assert if_absent
                assert not any(self.lives(e) for e in stored), "said no, but did it"
            elif not isinstance(outcome, Indeterminate):
                assert not any(self.lives(e) for e in stored), f"{outcome!r}, but did it"

    def delete(self) -> None:
        keys = self.some_keys()
        outcomes = self.call(self.ops.batch_delete(keys), keys)
        for key, outcome in zip(keys, outcomes, strict=True):
            ran = self.executions(key, Kind.DELETE)
            if isinstance(outcome, bool):
                assert (ran[-1].status == Status.OK) == outcome
            elif not isinstance(outcome, Indeterminate):
                assert not any(self.lives(e) for e in ran if not e.status)

    def get(self) -> None:
        keys = self.some_keys()
        into = self.random.random() < 0.3
        buffers = [bytearray(400) for _ in keys]
        outcomes = self.call(
            self.ops.batch_get_into(keys, buffers) if into else self.ops.batch_get(keys), keys
        )
        for key, outcome, buffer in zip(keys, outcomes, buffers, strict=True):
            if into and isinstance(outcome, int):
                outcome = bytes(buffer[:outcome])
            if not isinstance(outcome, P2PKVError):
                assert outcome in self.cluster.seen[key]
                assert outcome is None or outcome.startswith(key + b"#")

    def get_range(self) -> None:
        """Of what can be there, the bytes that were asked for; keys may come several times."""
        keys = self.random.choices(self.keys, k=self.random.randint(1, 6))
        ranges = [
            (self.random.choice([0, 1, 7, 50]), self.random.choice([None, 0, 5, 100])) for _ in keys
        ]
        outcomes = self.call(self.ops.batch_get_range(keys, ranges), keys)
        for key, (offset, length), outcome in zip(keys, ranges, outcomes, strict=True):
            seen = self.cluster.seen[key]
            if outcome is None:
                assert None in seen
            elif isinstance(outcome, OutOfRange):
                assert outcome.size in {len(v) for v in seen if v is not None}
                assert offset + (length or 0) > outcome.size
            elif not isinstance(outcome, P2PKVError):
                end = None if length is None else offset + length
                assert outcome in {v[offset:end] for v in seen if v is not None}

    def get_one(self) -> None:
        key = self.random.choice(self.keys)

        def one() -> Any:
            try:
                return [(yield from self.ops.get(key))]
            except P2PKVError as e:
                return [e]

        (outcome,) = self.call(one(), [key])
        assert isinstance(outcome, P2PKVError) or outcome in self.cluster.seen[key]

    def exists(self) -> None:
        keys = self.some_keys()
        outcomes = self.call(self.ops.batch_exists(keys), keys)
        for key, outcome in zip(keys, outcomes, strict=True):
            if isinstance(outcome, bool):
                assert outcome in {value is not None for value in self.cluster.seen[key]}

    def match(self) -> None:
        keys = self.some_keys()
        self.cluster.watch(keys)
        try:
            count = self.cluster.run(self.ops.match_prefix(keys))
        except P2PKVError as e:
            assert isinstance(e, ENDS)  # noqa: PT017
            return
        seen = self.cluster.seen
        assert all(seen[key] != {None} for key in keys[:count]), "matched what was never there"
        assert count == len(keys) or None in seen[keys[count]], "missed what was always there"

    def delete_range(self) -> None:
        prefix = self.random.choice([b"", b"k1", b"{t}", b"{t}1", b"nothing"])
        self.cluster.watch(self.keys)
        there = [k for k in self.keys if k.startswith(prefix)]
        try:
            self.cluster.run(self.ops.delete_range(prefix))
        except P2PKVError as e:
            assert isinstance(e, ENDS)  # noqa: PT017
            return
        for key in there:
            assert None in self.cluster.seen[key]

    def scan(self) -> None:
        prefix = self.random.choice([b"", b"k", b"{t}"])
        cursor = ScanCursor(prefix, LIMITS.scan_keys_max)
        wanted = [key for key in self.keys if key.startswith(prefix)]
        self.cluster.watch(self.keys)
        found: list[bytes] = []
        for _ in range(200):
            if cursor.done:
                break
            try:
                found += self.cluster.run(self.ops.scan_page(cursor))[0]
            except P2PKVError as e:
                assert isinstance(e, ENDS)  # noqa: PT017
                return
        assert cursor.done
        assert len(found) == len(set(found)), "a key was seen twice"
        always = [key for key in wanted if None not in self.cluster.seen[key]]
        assert set(always) <= set(found) <= set(wanted)


def run_schedule(seed: int, trouble: Mishaps, calls: int, timeout_s: float = 3.0) -> Caller:
    print(f"seed {seed}")
    caller = Caller(seed, trouble, timeout_s)
    kinds: list[Callable[[], None]] = [
        caller.put,
        caller.put,
        caller.put,
        caller.get,
        caller.get,
        caller.get_one,
        caller.get_range,
        caller.delete,
        caller.exists,
        caller.match,
        caller.delete_range,
        caller.scan,
    ]
    for _ in range(calls):
        caller.random.choice(kinds)()
    return caller


def test_client_guarantees_hold_under_all_faults(seeds: Sequence[int]) -> None:
    endings: set[type] = set()
    for seed in seeds:
        endings |= run_schedule(seed, Mishaps(**EVERYTHING), calls=20).endings
    if not os.environ.get("P2PKV_SEED"):
        assert endings == set(ENDS), "the schedules are too tame"


def test_nothing_is_indeterminate_where_no_message_gets_lost(seeds: Sequence[int]) -> None:
    for seed in seeds:
        caller = run_schedule(seed, Mishaps(**RING, refused=0.1, twice=0.1), calls=10)
        assert Indeterminate not in caller.endings


def test_all_calls_succeed_during_bucket_moves_and_graceful_departures(
    seeds: Sequence[int],
) -> None:
    for seed in seeds:
        caller = run_schedule(seed, Mishaps(ring=0.3), calls=10)
        assert not caller.endings


def test_retries_hide_lost_delayed_and_duplicated_messages(seeds: Sequence[int]) -> None:
    for seed in seeds:
        trouble = Mishaps(refused=0.02, lost=0.02, answer_lost=0.02, late=0.02, twice=0.1)
        caller = run_schedule(seed, trouble, calls=10, timeout_s=60)
        assert not caller.endings


@pytest.mark.parametrize("only_reads", [False, True])
def test_a_client_stops_using_stale_nodes_within_the_documented_bound(
    seeds: Sequence[int], only_reads: bool
) -> None:
    """The bound is that of ``docs/guarantees.md``. All nodes that the client knows may be gone."""
    for seed in seeds:
        print(f"seed {seed}")
        caller = Caller(seed, Mishaps(), timeout_s=0.3)
        cluster, random, ops = caller.cluster, caller.random, caller.ops
        for _ in range(random.randrange(5)):
            cluster.join()
        cluster.tell_all()
        cluster.run(ops.batch_put({b"k": b"old"}, PutOptions(write_once=True)))
        owner = cluster.owners[bucket_of(b"k", cluster.bucket_count)]
        assert owner is not None
        others = [m for m in cluster.members if m != owner and random.random() < 0.6]
        cluster.members[owner].fenced = True
        for _ in range(random.randrange(4)):
            assert caller.call(ops.batch_get([b"k"]), [b"k"]) == [b"old"]
            cluster.now += random.randrange(SECOND_NS)
        cluster.leave_behind(owner)
        for member in others:
            random.choice([cluster.leave_behind, cluster.crash])(member)
        cluster.join()
        cluster.calm()
        bound = cluster.now + (2 + len(others)) * SECOND_NS
        while True:
            assert cluster.now < bound, "the client stays with the old ring"
            call = ops.batch_get([b"k"]) if only_reads else ops.batch_put({b"k": b""}, PutOptions())
            if caller.call(call, [b"k"]) == [None if only_reads else 1]:
                break
            cluster.now += SECOND_NS // 20


def test_an_abandoned_write_undoes_no_later_one(seeds: Sequence[int]) -> None:
    """Each call's writes to a key take effect before those of the next call to that key, or never,
    whenever they arrive. What a restarted bucket has lost is not looked at."""
    given_up = 0
    for seed in seeds:
        print(f"seed {seed}")
        caller = Caller(seed, Mishaps(**EVERYTHING), timeout_s=0.3)
        cluster, random = caller.cluster, caller.random
        cluster.later = True
        first: list[int] = []
        for _ in range(20):
            first.append(cluster.next_request)
            keys = caller.some_keys()
            with contextlib.suppress(BatchError, P2PKVError):
                if random.random() < 0.2:
                    cluster.run(caller.ops.delete_range(random.choice([b"k1", b"{t}"])))
                elif random.random() < 0.3:
                    cluster.run(caller.ops.batch_delete(keys))
                else:
                    items = {key: caller.value(key) for key in keys}
                    cluster.run(caller.ops.batch_put(items, PutOptions()))
        given_up += len(cluster.late)
        cluster.calm()
        for key in caller.keys:
            calls = [bisect_right(first, e.request) for e in cluster.executed if e.key == key]
            assert calls == sorted(calls), f"{key!r} was written by the calls {calls}"
    assert given_up or os.environ.get("P2PKV_SEED"), "the schedules are too tame"


@pytest.mark.parametrize("if_absent", [False, True])
def test_an_acknowledged_put_is_seen_by_the_next_get(seeds: Sequence[int], if_absent: bool) -> None:
    for seed in seeds:
        print(f"seed {seed}")
        caller = Caller(seed, Mishaps(**NETWORK, ring=0.2))
        model: dict[bytes, bytes] = {}
        for _ in range(5):
            items = {k: caller.value(k) for k in caller.some_keys() if k not in model}
            outcomes = caller.call(
                caller.ops.batch_put(items, PutOptions(if_absent=if_absent)), list(items)
            )
            model |= {k: v for (k, v), o in zip(items.items(), outcomes, strict=True) if o == 1}
        caller.cluster.calm()
        keys = list(model)
        assert caller.call(caller.ops.batch_get(keys), keys) == list(model.values())
