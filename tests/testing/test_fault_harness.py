"""The harness's parts that need no cluster: plans, counts of copies, figures, commands."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import Any

import pytest

from p2pkv import ring
from p2pkv.cluster.metadata.records import BucketRecord, Meta, NodeRecord, Versioned, View
from p2pkv.config import EtcdConfig
from p2pkv.errors import ConfigError
from p2pkv.testing.failover import Plan, shortcomings, unavailable
from p2pkv.testing.faultplan import (
    DURATIONS_S,
    OF_LINKS,
    Cut,
    FaultKind,
    directions,
    in_turn,
    parse,
    plan,
)
from p2pkv.testing.history import Record
from p2pkv.testing.linearizability import Kind
from p2pkv.testing.observer import lacking
from p2pkv.testing.probe import keys_of_buckets, quantiles
from p2pkv.testing.recording import LoopThread
from p2pkv.testing.rounds import Injected
from p2pkv.testing.targets import Commands, OperatedCluster
from p2pkv.types import BootId, BucketId, Epoch, Member, NodeId, Revision

# -- plans


def test_counts_of_faults_are_read() -> None:
    assert parse("kill=30, partition=3") == {FaultKind.KILL: 30, FaultKind.PARTITION: 3}
    assert parse("") == {}


@pytest.mark.parametrize("text", ["kil=3", "kill", "kill=x", "kill=-1", "kill=10001"])
def test_invalid_fault_counts_are_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="faults = "):
        parse(text)


COUNTS = dict.fromkeys(FaultKind, 5)


def test_a_seed_gives_the_same_faults_again() -> None:
    assert plan(COUNTS, Random(5), 1.0) == plan(COUNTS, Random(5), 1.0)
    assert plan(COUNTS, Random(5), 1.0) != plan(COUNTS, Random(6), 1.0)


def test_a_fixed_duration_applies_to_all_faults() -> None:
    faults = plan(COUNTS, Random(5), 1.0, 8.0, 60.0)
    assert {fault.duration_s for fault in faults} == {60.0}


def test_a_plan_has_the_requested_faults_within_their_bounds() -> None:
    faults = plan(COUNTS, Random(1), 1.0)
    assert {kind: sum(f.kind is kind for f in faults) for kind in COUNTS} == COUNTS
    for fault in faults:
        low, high = DURATIONS_S[fault.kind]
        assert low <= fault.duration_s <= high
        assert 0.2 <= fault.pause_s <= 1.8
        names = ["a", "b", "c"]
        assert fault.pick(names) in names
        assert fault.pick_other(names, "b") in ("a", "c")
        assert fault.pick_primary({"a": 0, "b": 3, "c": 1}) != "a"


@pytest.mark.parametrize(
    "field", [{"seconds": 0}, {"threads": 65}, {"timeout_s": float("nan")}, {"registers": 0}]
)
def test_invalid_run_settings_are_rejected(field: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(field))):
        Plan(**field)


def test_each_partition_kind_blocks_the_right_directions() -> None:
    nodes = ["a", "b", "c"]
    assert directions(Cut.NODE_TO_NODE, "a", "b", nodes) == [("a", "b")]
    assert directions(Cut.NODE_FROM_NODE, "a", "b", nodes) == [("a", "b"), ("b", "a")]
    assert directions(Cut.NODE_FROM_ETCD, "a", "b", nodes) == [("a", "etcd"), ("etcd", "a")]
    away = {
        receiver
        for sender, receiver in directions(Cut.NODE_FROM_ALL, "a", "b", nodes)
        if sender == "a"
    }
    assert away == {"b", "c", "etcd", "clients"}
    among = {name for pair in directions(Cut.NODE_FROM_NODES, "a", "b", nodes) for name in pair}
    assert among == {"a", "b", "c"}


def test_rounds_cycle_through_the_link_faults() -> None:
    assert in_turn(3) == parse("isolate=1,isolate_kill=1,reset_kill=1")
    assert sum(in_turn(30).values()) == 30
    assert all(in_turn(30)[kind] >= 2 for kind in OF_LINKS)


# -- rounds


def injected(**fields: Any) -> Injected:
    return Injected(kind=FaultKind.ISOLATE, at_ns=0, victim="a", duration_s=1, **fields)


def test_one_round_in_thirty_may_exceed_the_recovery_time_limit() -> None:
    good, late = injected(first_ack_s=[0.1, 3.0]), injected(first_ack_s=[0.1, 3.1])
    assert not list(shortcomings([late] + [good] * 29, 3))
    assert "in 2 of 30 rounds" in next(shortcomings([late] * 2 + [good] * 28, 3))
    assert "in 1 of 3 rounds" in next(shortcomings([late, good, good], 3))
    assert not list(shortcomings([late], 0))


@pytest.mark.parametrize("wrong", [{"emptied": 1}, {"unanswered": 1}, {"broken": ["no copies"]}])
def test_a_round_that_went_wrong_is_named(wrong: dict[str, Any]) -> None:
    (reason,) = shortcomings([injected(), injected(**wrong)], 0)
    assert reason.startswith("round 2, isolate of a: ")


# -- copies


def member(name: str, boot: int = 1) -> Member:
    return Member(NodeId(name), BootId(boot))


def cluster(replicas: int, *buckets: tuple[Member, ...], nodes: str = "abc") -> View:
    """Buckets by their in-sync members, the primary first."""
    records = {
        BucketId(n): Versioned(
            BucketRecord(
                epoch=Epoch(1),
                generation=1,
                primary=members[0],
                in_sync=members,
                assigned=tuple(m.node for m in members),
            ),
            Revision(1),
        )
        for n, members in enumerate(buckets)
    }
    meta = Meta(
        bucket_count=len(buckets), hash_scheme="x", replication_factor=replicas, cluster_id="f"
    )
    registered = {NodeId(n): NodeRecord(boot=BootId(1), control=()) for n in nodes}
    return View(meta=meta, nodes=registered, buckets=records)


A, B, C = member("a"), member("b"), member("c")


def test_a_fully_replicated_cluster_lacks_no_copies() -> None:
    assert lacking(cluster(2, (A, B), (B, C))) == {}
    assert lacking(cluster(1, (A,), (B,))) == {}


def test_buckets_lack_copies_that_are_too_few_dead_or_of_an_older_boot() -> None:
    assert lacking(cluster(2, (A, B), (B,))) == {1: "epoch 1, primary b@1, in sync b@1"}
    assert lacking(cluster(2, (A, B), (B, C)), dead={A}).keys() == {0}
    assert lacking(cluster(2, (A, B), (member("b", 0), C))).keys() == {1}
    assert lacking(cluster(3, (A, B), (B, A))).keys() == {0, 1}


def test_no_more_copies_are_wanted_than_there_are_nodes() -> None:
    assert lacking(cluster(3, (A, B), (B, A), nodes="ab")) == {}


def test_buckets_without_a_record_are_lacking() -> None:
    view = cluster(1, (A,), (B,))
    del view.buckets[BucketId(1)]
    assert lacking(view) == {1: "no record"}
    assert lacking(View())


# -- figures


def test_each_bucket_has_a_key_of_its_own() -> None:
    keys = keys_of_buckets(64)
    assert {ring.bucket_of(key.encode(), 64) for key in keys.values()} == set(range(64))


def test_quantiles_are_by_nearest_rank() -> None:
    assert quantiles([]) == {"p50": None, "p99": None, "max": None, "count": 0}
    assert quantiles([3.0]) == {"p50": 3.0, "p99": 3.0, "max": 3.0, "count": 1}
    many = quantiles([float(n) for n in range(1, 201)])
    assert many == {"p50": 100.0, "p99": 198.0, "max": 200.0, "count": 200}


def test_a_bucket_is_unavailable_from_its_first_failure_to_its_next_success() -> None:
    def asked(called: int, returned: int, error: str = "") -> Record:
        return Record(
            client="c",
            kind=Kind.GET,
            key="k",
            called=called * 10**9,
            returned=returned * 10**9,
            error=error,
        )

    records = [
        asked(0, 1),
        asked(2, 5, "Unreachable"),
        asked(1, 5),  # was under way before
        asked(5, 6, "Unreachable"),
        asked(6, 7),
        asked(8, 9),
    ]
    assert list(unavailable(records, 8)) == [5.0]
    assert list(unavailable([*records, asked(3, 4)], 8)) == [2.0, 2.0]
    assert list(unavailable(records[:2], 8)) == []


# -- an operator's cluster


def operated(**commands: str) -> OperatedCluster:
    return OperatedCluster(EtcdConfig(), "c", {"n1": "host1"}, Commands(**commands))


@pytest.mark.processes
def test_commands_get_the_node_and_its_host(tmp_path: Path) -> None:
    target = operated(kill=f"touch '{tmp_path}/killed {{node}} on {{host}}'", start="true")
    assert target.refuses(FaultKind.KILL) == ""
    target.kill("n1")
    assert [p.name for p in tmp_path.iterdir()] == ["killed n1 on host1"]


@pytest.mark.processes
def test_a_failed_command_raises_with_its_exit_code_and_output() -> None:
    with pytest.raises(ConfigError, match=r"ls /nowhere/n1: exit code 2: .*No such file"):
        operated(kill="ls /nowhere/{node}").kill("n1")


def test_a_template_with_an_unknown_placeholder_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"kill_command = .*only \{node\}, \{host\}"):
        Commands(kill="ssh {address}")


def test_faults_without_commands_are_refused() -> None:
    target = operated(kill="true")
    for kind in FaultKind:
        assert target.refuses(kind)


# -- the command line


@pytest.mark.processes
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--faults", "explode=1"], "'explode' must be one of kill, stop"),
        (["--nodes", "0"], "nodes = 0: must be from 1 to 32"),
        (["--nodes", "a,b"], "must be a number, unless etcd is given"),
        (["--rounds", "3"], "hosts = 0: must be from 2 to 32"),
        (["--hosts", "3", "--nodes", "3"], "leave out nodes and etcd"),
        (["--seconds", "0"], "seconds = 0.0: must be from 0.1"),
        (["--rate", "-5"], "rate = -5.0: must be from 1"),
        (["--rate-min", "-5"], "rate-min = -5.0: must be from 0"),
        (["--timeout", "0"], "timeout = 0.0: must be from 0.05"),
        (["--repair-timeout", "0"], "repair-timeout = 0.0: must be from 1"),
        (["--longest", "0"], "longest = 0.0: must be from 0.1"),
        (["--lasting", "-1"], "lasting = -1.0: must be from 0"),
        (["--within", "-1"], "within = -1.0: must be from 0"),
    ],
)
def test_wrong_arguments_are_refused_before_anything_is_started(
    arguments: list[str], message: str
) -> None:
    command = [sys.executable, "-m", "p2pkv", "failover", "--json", *arguments]
    done = subprocess.run(command, capture_output=True)
    assert done.returncode == 2
    assert message in json.loads(done.stdout)["message"]


def test_a_loop_thread_ends_its_tasks_and_generators_when_it_closes():
    ended, kept = [], []

    async def generator():
        try:
            yield
        finally:
            ended.append("generator")

    async def begin():
        kept.extend([asyncio.create_task(asyncio.Event().wait()), generator()])
        await anext(kept[1])

    thread = LoopThread()
    thread.run(begin())
    thread.close()
    assert (kept[0].cancelled(), ended, thread.loop.is_closed()) == (True, ["generator"], True)
