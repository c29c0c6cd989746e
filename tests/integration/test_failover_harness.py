"""The fault harness against real clusters: it finds what is lost, and nothing where nothing is."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from clusters import Cluster
from seeds import new_seed

from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.etcd import survives_kills
from p2pkv.testing.failover import Plan, Report, run
from p2pkv.testing.faultplan import parse
from p2pkv.testing.targets import OwnCluster
from p2pkv.testing.waiting import wait_for

SCRIPT = Path(__file__).parents[2] / "scripts" / "failover.py"
FAULT_S_MAX = 1.5
"""Shorter than what it takes until a bucket of one copy is started anew."""


def hurt(
    faults: str, *, seconds: float = 4.0, replicas: int = 1, partitions: bool = False, **fields: Any
) -> Report:
    plan = Plan(
        faults=parse(faults),
        seconds=seconds,
        seed=new_seed(),
        operations_per_s=400,
        timeout_s=20,  # A read that runs out of time in a slow failover would count as a finding.
        fault_s_max=FAULT_S_MAX,
        **{"operations_per_s_min": 1, **fields},
    )
    with OwnCluster(3, replicas=replicas, fast=True, partitions=partitions) as target:
        report = run(plan, target, target.cluster_name)
    print(msgspec.json.encode(msgspec.structs.replace(report, violations={})).decode())
    return report


@pytest.mark.long
@pytest.mark.timed
def test_a_run_without_faults_fails_only_the_minimum_load_check() -> None:
    report = hurt("", seconds=2.0, operations_per_s_min=100_000)
    assert not report.passed
    (reason,) = report.reasons
    assert "operations a second prove nothing" in reason
    assert report.operations > 0
    assert report.errors == {}


@pytest.mark.long
@pytest.mark.timed
def test_the_harness_detects_writes_lost_by_killing_the_only_copy() -> None:
    report = hurt("kill=1", registers=500)  # a few might all be overwritten before they are read
    assert not report.passed
    assert report.faults == {"kill": 1}
    assert report.acked_lost > 0
    assert report.buckets_emptied > 0
    assert report.failed_write_once_reads > 0
    assert report.not_linearizable > 0
    assert report.stale_reads == report.damaged_values == report.undecided == 0
    assert report.first_ack_after_kill_s["count"] > 0
    assert report.repair_s["count"] == 1


@pytest.mark.long
@pytest.mark.timed
def test_with_one_copy_a_kill_costs_only_the_buckets_of_its_node() -> None:
    report = hurt("kill=1", registers=500, strict=False)
    assert report.passed, report.reasons
    assert report.buckets_emptied > 0


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.skipif(not survives_kills(), reason="this etcd loses data when it is killed")
def test_pauses_and_etcd_faults_cause_no_violation_with_one_copy() -> None:
    """A node and etcd that are stopped and go on; etcd that is killed and starts again."""
    report = hurt("stop=1,etcd_stop=1,etcd_kill=1")
    assert report.faults == {"stop": 1, "etcd_stop": 1, "etcd_kill": 1}
    assert report.acked_lost == report.stale_reads == report.not_linearizable == 0
    assert report.damaged_values == report.undecided == 0


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.slow
def test_with_two_copies_a_kill_loses_nothing() -> None:
    report = hurt("kill=2", replicas=2, full=True)
    assert report.passed, report.reasons
    assert report.faults == {"kill": 2}
    assert report.replicas == 2
    assert report.evicted > 0
    assert report.first_ack_after_kill_s["count"] > 0


@pytest.mark.timed
@pytest.mark.slow
def test_with_two_copies_a_kill_while_etcd_is_stopped_loses_nothing() -> None:
    report = hurt("kill_without_etcd=1", replicas=2)
    assert report.passed, report.reasons
    assert report.faults == {"kill_without_etcd": 1}


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.isolated
def test_a_partition_makes_nothing_stale() -> None:
    report = hurt("partition=2", partitions=True)
    assert report.faults == {"partition": 2}
    assert not report.skipped
    assert report.stale_reads == report.acked_lost == report.not_linearizable == 0


def test_a_node_that_ends_by_itself_is_reported() -> None:
    with OwnCluster(2, fast=True) as target:
        # A node is given its buckets as soon as it has registered.
        wait_for(lambda: target._cluster["n1"].serves, "n1 has said that it serves")
        assert target.ended() == {}
        target.kill("n1")
        assert list(target.ended()) == ["n1"]
        assert "n1@1 serves" in target.ended()["n1"]


# -- a cluster that somebody else runs


@pytest.fixture
def theirs(etcd: EtcdCluster, tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(3, etcd=etcd) as cluster:
        for node in cluster:
            (tmp_path / node.name).write_text(str(node.pid))
        yield cluster


@pytest.mark.long
def test_faults_are_injected_into_an_external_cluster_with_the_given_commands(
    theirs: Cluster, tmp_path: Path
) -> None:
    def signal(name: str) -> str:
        act = f"echo {name} {{node}} >>{tmp_path}/did; kill -{name} $(cat {tmp_path}/{{node}})"
        return f"sh -c '{act}'"

    done = subprocess.run(
        [
            sys.executable,
            SCRIPT,
            "--json",
            "--seconds=2",
            "--faults=stop=2,kill=1",
            f"--etcd={theirs.etcd.endpoints[0]}",
            f"--cluster={theirs.name}",
            "--nodes=n1",
            f"--stop-command={signal('STOP')}",
            f"--resume-command={signal('CONT')}",
            "--rate=300",
            f"--longest={FAULT_S_MAX}",
            f"--history={tmp_path / 'history'}",
        ],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    report = json.loads(done.stdout)
    assert report["faults"] == {"stop": 2}
    assert "no commands were given" in report["skipped"]["kill"]
    assert (tmp_path / "did").read_text().split() == ["STOP", "n1", "CONT", "n1"] * 2
    assert report["acked_lost"] == report["not_linearizable"] == 0, report
    assert done.returncode == (0 if report["passed"] else 1)
    assert list((tmp_path / "history").glob("*.history.jsonl"))
