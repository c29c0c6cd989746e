"""What the benchmark of a fleet's events sends, and how it judges."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import closing
from itertools import islice
from pathlib import Path

import pytest
from clusters import Cluster

BENCHMARKS = Path(__file__).parent.parent / "benchmarks"
sys.path.insert(0, str(BENCHMARKS))

from leaks.fleet_soak import complaints  # noqa: E402
from lib.events import growth, rows, scores  # noqa: E402
from lib.events.engine import EngineProcess, Shape  # noqa: E402
from lib.events.real_engine import are_alike  # noqa: E402
from lib.events.timeouts import LookupTimeouts  # noqa: E402
from lib.fleet_traffic import SYSTEM_PROMPT, OwnCache, endless  # noqa: E402
from modelless import ArrayPages, ModellessEngine  # noqa: E402


def outcome(number, loaded=10, **changes):
    """Returns a request of the second ``number``."""
    made = scores.Outcome(number, "n0", (0, 0), number, 0.01, True, 20, 4, loaded, loaded, 0, 0)
    return made._replace(**changes)


CONTROL = [outcome(number) for number in range(12)]


def test_sessions_stay_on_their_host_and_share_the_system_prompt():
    trace = [
        (10 * turn + session, [*range(100 * session, 100 * session + turn + 2)])
        for turn in range(5)
        for session in range(6)
    ]
    turns = list(islice(endless(trace, 4), 200))
    assert turns == list(islice(endless(trace, 4), 200))
    assert [turn.at for turn in turns] == sorted(turn.at for turn in turns)
    assert all(turn.names[: len(SYSTEM_PROMPT)] == SYSTEM_PROMPT for turn in turns)
    sessions = {turn.session for turn in turns}
    assert len({(t.session, t.host, t.names[len(SYSTEM_PROMPT)]) for t in turns}) == len(sessions)
    assert len({turn.names[len(SYSTEM_PROMPT)] for turn in turns}) == len(sessions) < 50
    assert len({turn.host for turn in turns}) == 4


def test_an_engine_evicts_the_end_of_its_oldest_prompt():
    cache = OwnCache(node_blocks=12)
    cache.add([b"system", b"a1", b"a2"])
    cache.add([b"system", b"b1", b"b2"])
    assert cache.prefix([b"system", b"a1", b"a2"]) == 2


def test_only_running_hosts_count_during_an_event():
    run = [outcome(0, 0), outcome(1, 5), outcome(2, 0, host_runs=False), outcome(3), outcome(4, 0)]
    assert scores.ratios(run, CONTROL, 1, 4)["others_found"] == 0.75
    assert scores.ratios(run, CONTROL, 1, 4)["all_found"] == 0.375


def test_recovery_ratios_exclude_a_sessions_first_three_turns_after_an_event():
    recovering = [outcome(number, 0) for number in range(5)]
    other = [outcome(number, 0, session=(1, 0)) for number in range(6, 9)]
    run = [*recovering, outcome(5, 8, local=2), *other, outcome(9, 0, host_runs=False)]
    control = [each._replace(local=5) for each in CONTROL]
    found = scores.ratios(run, control, 1, 2)
    assert (found["after_found"], found["after_local"]) == (0.8, 0.5)


def test_ratios_are_none_if_the_control_run_has_no_hits():
    control = [outcome(number, 0) for number in range(12)]
    assert set(scores.ratios(CONTROL, control, 1, 2).values()) == {None}


def test_a_row_has_the_failures_of_its_control():
    fine = rows.Run(CONTROL, 1, 2, 0, None, "")
    broken = rows.Run([outcome(0, failure="the engine has ended")], 1, 2, 3, None, "")
    row = rows.row_of("host", "kill", fine, broken)
    assert (row["failed"], row["wrong"], row["trouble"]) == (1, 3, "the engine has ended")


def test_timeouts_are_counted_and_only_those_of_the_control_reject_a_row():
    fine = rows.Run(CONTROL, 1, 5, 0, None, "")
    slow = fine._replace(outcomes=[*CONTROL, outcome(12, timed_out=True)])
    kept, rejected = (
        rows.row_of("host", "kill", slow, fine),
        rows.row_of("host", "kill", fine, slow),
    )
    fields = "timeouts", "control_timeouts", "others_found", "trouble"
    assert [kept[name] for name in fields] == [1, 0, 1.0, ""]
    assert [rejected[name] for name in fields] == [0, 1, None, rows.REJECTION]
    assert "timeline" in kept.keys() - rejected.keys()


@pytest.mark.processes
def test_a_paused_node_causes_a_timeout_and_a_miss_does_not(tmp_path):
    with Cluster(1) as cluster:
        options = {"etcd_endpoints": cluster.etcd.endpoints, "cluster": cluster.name, "path": "tcp"}
        with closing(ModellessEngine(ArrayPages(8, 8192), **options)) as patient:
            timeouts = LookupTimeouts(patient.cache)
            assert patient.serve(SYSTEM_PROMPT).saved
            assert patient.serve(SYSTEM_PROMPT).loaded
            assert not timeouts.take()
        engine, (node,) = EngineProcess(Shape(0, 8, 8192), tmp_path / "log", **options), cluster
        engine.start()
        try:
            engine.wait_started()
            cluster.wait(lambda: engine.serve(SYSTEM_PROMPT).loaded, "the engine hits")
            node.pause()
            assert engine.serve(SYSTEM_PROMPT).timed_out
        finally:
            node.resume()
            engine.stop()


@pytest.mark.processes
def test_a_rolling_restart_is_drawn(tmp_path):
    pytest.importorskip("matplotlib")
    from pictures import plot

    run = rows.Run(CONTROL, 1, 5, 0, None, "")
    (file,) = plot.write([rows.row_of("host", "restart", run, run)], tmp_path)
    assert file.read_bytes().startswith(b"\x89PNG")
    starved = run._replace(outcomes=[outcome(0, timed_out=True)])
    assert not plot.write([rows.row_of("host", "restart", run, starved)], tmp_path)


@pytest.mark.parametrize(
    ("fds", "grew"),
    [
        ([min(at, 10) for at in range(30)], False),
        ([50 if at == 25 else 10 for at in range(30)], False),
        (list(range(30)), True),
    ],
    ids=["warming up", "a peak", "a leak"],
)
def test_a_soak_distinguishes_a_leak_from_warm_up_and_peaks(fds, grew):
    levels = growth.levels([{"node": {"memory_kib": 1, "threads": 1, "fds": n}} for n in fds])
    assert complaints({"loaded": 1, "failed": 0}, levels) == ["node: fds grew"] * grew


def test_a_soak_fails_on_wrong_outputs_failed_requests_or_no_hits():
    assert len(complaints({"vllm_wrong": 1, "vllm_loaded": 0, "failed": 2}, [])) == 3


def test_outputs_may_diverge_only_at_a_logprob_tie():
    answer = {"tokens": [[1, 2]], "logprobs": [[-1.0, -2.0]]}
    assert are_alike(answer, {"tokens": [[7, 8]], "logprobs": [[-1.00001, -3.0]]})
    assert not are_alike(answer, {"tokens": [[1, 2]], "logprobs": [[-1.0, -2.1]]})
    assert not are_alike(answer, {"tokens": [[1, 2]], "logprobs": [[float("nan"), -2.0]]})


@pytest.fixture
def trace(tmp_path):
    """Returns a trace of conversations that outgrow an engine's own cache."""
    requests = [
        {"timestamp": 40 * t + s, "input_length": 8192 + 1024 * t, "hash_ids": [*ids]}
        for t in range(16)
        for s in range(40)
        for ids in [range(100 * s, 100 * s + 48)]
    ]
    (file := tmp_path / "trace.jsonl").write_text("\n".join(map(json.dumps, requests)))
    return file


def run(script, *arguments):
    command = [sys.executable, BENCHMARKS / "run.py", script, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.processes
def test_the_other_hosts_hit_while_the_system_prompts_node_is_dead(trace):
    arguments = "--events", "kill", "--arms", "host", "--memory", "100", "--json"
    done = run("fleet.py", "--trace", trace, *arguments)
    if done.stderr.strip().endswith(rows.REJECTION):
        assert done.returncode == 1
        pytest.skip("lookups timed out without an event, so the machine is too busy")
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout.splitlines()[-1])["rows"]
    assert row["others_found"] > 0.5


@pytest.mark.long
@pytest.mark.timed
@pytest.mark.processes
def test_a_short_soak_loads_blocks_through_its_events(trace, tmp_path):
    """Its exit code is not looked at, since nothing levels off within a minute."""
    done = run(
        "leaks/fleet_soak.py", tmp_path / "out", "--trace", trace, "--minutes", "1", "--no-vllm"
    )
    assert "Traceback" not in done.stderr, done.stderr
    counts = json.loads(done.stdout.splitlines()[-1])
    assert counts["events"]
    assert not counts["trouble"]
    assert counts["loaded"] > counts["failed"] == counts["wrong"] == 0
