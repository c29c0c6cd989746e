"""The parts of the benchmarks that judge: bytes, targets, growth; and the drawing of plots."""

from __future__ import annotations

import inspect
import json
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "benchmarks"))

import disk_budget
import replay
import run
import run_all
import two_caches
from disk import disk_endurance
from leaks import soak
from lib import traces
from lib.calls import cases, every
from lib.compare.processes import Spec, StoreFailed, WorkerProcess
from lib.compare.report import table
from lib.compare.work import RUN, Work
from lib.playback import report as playback_report
from lib.playback.decoding import Decoding
from lib.playback.scale import Conditions
from lib.playback.turns import Turn, for_fleet
from memory import advice, tenants
from pictures import readme_picture
from restarts import lost_node, restart
from transfers import calls, targets

from p2pkv import AsyncClient, Client
from p2pkv.adapters.mooncake import MooncakeDistributedStore

BENCHMARKS = run_all.HERE
KIB = 1 << 10
WORK = {"size": KIB, "batch": 8, "set_bytes": 64 * KIB}


def row(store: str, **changes: Any) -> dict[str, Any]:
    made = {
        "part": "calls",
        "store": store,
        "workload": "batch_get_into",
        "size_bytes": 64 * KIB,
        "keys": 32,
        "clients": 1,
        "p50_us": 100.0,
        "p99_us": 200.0,
        "keys_per_s": 320_000,
        "gb_per_s": 20.97,
    }
    return made | changes


# -- keys and values


def test_consecutive_keys_share_a_tag_and_all_keys_differ() -> None:
    work = Work(16, 2, 16 * 2 * RUN, "me", bytearray(32))
    tags = [key[key.index("{") : key.index("}")] for key in work.keys]
    assert tags == [tag for tag in dict.fromkeys(tags) for _ in range(RUN)]
    assert len(set(work.keys + work.absent)) == 2 * work.n


def test_a_working_set_has_at_least_two_batches() -> None:
    assert Work(KIB, 32, 1, "me", bytearray(32 * KIB)).n == 64


# -- advice on memory


def conversations(path: Path, turns: int) -> Path:
    chance, lines = Random(1), []
    chains: dict[int, list[int]] = {}
    for turn in range(turns):
        chain = chains.setdefault(turn // 4 - int(chance.expovariate(1 / 30)), [-1])
        chain.append(turn)
        line = {"timestamp": 2000 * turn, "input_length": 512 * len(chain), "hash_ids": chain}
        lines.append(json.dumps(line))
    path.write_text("\n".join(lines))
    return path


@pytest.mark.processes
@pytest.mark.long
def test_a_disk_raises_a_replays_hit_rate_even_across_a_kill(tmp_path: Path, capsys) -> None:
    trace = conversations(tmp_path / "trace", 400)
    sizes = ["--block-bytes=64KiB", "--disk-times=150", "--speed=500"]
    assert replay.main([f"--trace={trace}", "--kill", "--json", *sizes]) == 0
    found = json.loads(capsys.readouterr().out)
    assert min(found["disk_share"], found["second_half_share"]) > found["memory_share"] > 0
    assert found["bytes_read"] > 0


@pytest.mark.processes
@pytest.mark.long
def test_a_larger_disk_write_budget_gives_more_writes_and_hits(tmp_path: Path, capsys) -> None:
    chains = [[at % 20, 20 + at] for at in range(40)]
    lengths = {"input_length": 1000, "output_length": 40}
    lines = [{"timestamp": 100 * at, "hash_ids": c, **lengths} for at, c in enumerate(chains)]
    (trace := tmp_path / "trace").write_text("\n".join(map(json.dumps, lines)))
    options = ["--json", "--memory=4GiB", "--budgets", "0", "0.1", "1000"]
    assert disk_budget.main([f"--trace={trace}", *options]) == 0
    alone, tight, ample = json.loads(capsys.readouterr().out)["rows"]
    assert alone["written"] == 0 <= tight["written"] < ample["written"]
    assert ample["found_share"] > alone["found_share"]
    assert ample["usable_share"] > 0


@pytest.mark.processes
@pytest.mark.long
def test_the_lost_node_benchmark_has_hits_and_no_wrong_values_after_a_kill(
    tmp_path: Path, capsys
) -> None:
    trace = conversations(tmp_path / "trace", 600)
    lost_node.main([f"--trace={trace}", "--json", "--block-bytes=64KiB", "--seconds=2"])
    found = json.loads(capsys.readouterr().out)
    assert found["turnovers"] >= 5
    assert found["wrong"] == 0 < min(found["in_use"], found["hit_percent_after"])


@pytest.mark.processes
@pytest.mark.long
def test_a_timed_restart_reads_back_the_values_of_a_full_node(tmp_path: Path, capsys) -> None:
    trace = conversations(tmp_path / "trace", 100)
    sizes = ["--start-bytes=4MiB", "--buckets=8", "--turns=1"]
    restart.main([f"--trace={trace}", "--json", "--rows=start", *sizes])
    found = json.loads(capsys.readouterr().out)
    assert (found["kept"], found["same_file"], found["wrong"]) == (1, True, 0)
    assert found["value_bytes"] > 2 << 20


def test_advice_agrees_with_replays_of_growing_conversations(tmp_path: Path) -> None:
    trace = list(traces.read_trace(conversations(tmp_path / "trace", 1500), 128, salt=0))
    runs = {size: advice.replay(trace, 128, int(size), nodes=1) for size in (400.0, 800.0, 1600.0)}
    assert runs[1600][0] > runs[400][0] + 0.1
    assert list(advice.errors(runs).values()) == pytest.approx([0] * 9, abs=2)


def test_a_simulated_disk_obeys_its_write_budget_and_a_larger_budget_gives_more_hits(
    tmp_path: Path, capsys
) -> None:
    trace = conversations(tmp_path / "trace", 600)
    disk_endurance.main([f"--trace={trace}", "--memory=10GiB", "--budgets", "0.3", "100"])
    alone, tight, ample = json.loads(capsys.readouterr().out)["rows"]
    assert tight["written"] == pytest.approx(0.3, rel=0.1)
    assert alone["found_share"] < tight["found_share"] < ample["found_share"] == 1


def test_shares_preserve_a_tenants_hit_rate_during_another_tenants_flood(
    tmp_path: Path, capsys
) -> None:
    trace = conversations(tmp_path / "trace", 600)
    assert tenants.main([f"--trace={trace}", "--json", "--percent=50"]) == 0
    rates = json.loads(capsys.readouterr().out)
    for flood in ("large", "tiny_no_borrowing", "mixed", "soft_pins"):
        assert rates[flood] == pytest.approx(rates["alone"], abs=0.5)
    for flood in ("large", "tiny", "mixed", "soft_pins"):
        assert rates[f"{flood}_without_shares"] < rates["alone"] - 2


# -- workers


@pytest.fixture
def memcpy() -> Iterator[WorkerProcess]:
    with WorkerProcess(Spec("memcpy", "limits:Memcpy", limit=True), 8 * KIB) as worker:
        worker.ask("load", **WORK)
        yield worker


@pytest.mark.processes
def test_wrong_bytes_are_noticed(memcpy: WorkerProcess) -> None:
    with pytest.raises(StoreFailed, match="wrong answer"):
        memcpy.ask("verify", workload="batch_get_into")


@pytest.mark.processes
@pytest.mark.parametrize("kind", ["Memcpy", "Socket"])
def test_the_memcpy_and_socket_baselines_return_the_stored_values(kind: str) -> None:
    with WorkerProcess(Spec(kind, f"limits:{kind}", limit=True), 8 * KIB) as worker:
        worker.ask("load", **WORK)
        worker.ask("fill")
        for workload in ("batch_get_into", "get_into"):
            assert worker.ask("verify", workload=workload) == {"values": 8}


@pytest.mark.processes
def test_a_write_measurement_reports_calls_and_latency_percentiles(memcpy: WorkerProcess) -> None:
    figures = memcpy.ask("measure", workload="batch_put", seconds=0.01)
    assert figures["calls"] >= 5
    assert figures["p50_us"] <= figures["p99_us"]


@pytest.mark.processes
def test_the_error_for_an_unavailable_store_names_it() -> None:
    with (
        WorkerProcess(Spec("nowhere", "redis_store:Redis", port=1), 8) as worker,
        pytest.raises(StoreFailed, match="nowhere: "),
    ):
        worker.ask("load", **WORK)


@pytest.mark.parametrize(
    "script", [disk_endurance, lost_node, replay, restart, tenants, two_caches]
)
def test_a_bad_trace_is_a_usage_error(script, tmp_path: Path, capsys) -> None:
    (tmp_path / "plain.xz").write_text("This is not compressed.")
    (tmp_path / "other").write_text("\n{}")
    (tmp_path / "short").write_text('{"timestamp": 0, "input_length": 9, "hash_ids": [1]}')
    reasons = {"absent": "No such", "plain.xz": "format", "other": "line 2", "short": "no request"}
    for name, reason in reasons.items():
        with pytest.raises(SystemExit, match="2"):
            script.main([f"--trace={tmp_path / name}"])
        assert re.search(f"{name}: .*{reason}", capsys.readouterr().err)


def test_an_output_takes_25_ms_a_token_and_pauses_while_it_is_preempted() -> None:
    decoding = Decoding()
    decoding.add("r", 512 + 80)
    decoding.resume("r", 0)
    assert list(decoding.take_due(12.7)) == []
    assert list(decoding.take_due(12.9)) == [("r", False)]
    decoding.resume("r", 13)
    decoding.preempt("r", 14)
    assert list(decoding.take_due(50)) == []
    decoding.resume("r", 50)
    assert list(decoding.take_due(50.9)) == []
    assert list(decoding.take_due(51)) == [("r", True)]


@pytest.mark.parametrize(
    ("lazy_offload", "inclusive", "met"),
    [(0.7, 0.805, True), (0.72, 0.5, False), (0.5, 0.82, False)],
)
def test_two_caches_judges_p2pkv_by_the_other_arms(lazy_offload, inclusive, met) -> None:
    row = playback_report.CASES[1]._asdict() | {"found_share": 0.8, "wrong": 0}
    found = {"lazy_offload": lazy_offload, "inclusive": inclusive}
    others = {arm: {"found_share": share} for arm, share in found.items()}
    assert playback_report.verdict(row, "agentic", Conditions(), others)["met"] is met


@pytest.mark.parametrize(("moves", "moved_share"), [("0", 0), ("1", 0.5), ("next", 1)])
def test_two_caches_moves_turns_between_two_hosts_as_its_row_says(moves, moved_share) -> None:
    case = two_caches.case_of(f"2,450,512,{moves}")
    trace = [Turn(at_s, at_s % 4, [at_s % 4], 1) for at_s in range(4000)]
    hosts, moved = {}, []
    for turn in for_fleet(trace, case.hosts, case.moves):
        if turn.session in hosts:
            moved.append(turn.host != hosts[turn.session])
        hosts[turn.session] = turn.host
    assert sum(moved) / len(moved) == pytest.approx(moved_share, abs=0.05)


@pytest.mark.parametrize("row", ["2,450,next,0", "2,450,512,2", "2,450,512", "2,450,512,next,1,1"])
def test_two_caches_refuses_a_bad_row(row, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        two_caches.main(["--trace=any", f"--row={row}"])
    assert f"--row: '{row}'" in capsys.readouterr().err


def test_two_caches_has_a_target_for_round_robin_only_over_the_fast_link() -> None:
    row = two_caches.case_of("2,450,512,next")._asdict() | {"found_share": 0.83, "wrong": 0}
    assert playback_report.verdict(row, "agentic", Conditions(), {})["met"] is False
    assert playback_report.verdict(row, "agentic", Conditions(link_gb_per_s=25), {}) == {}


def test_two_caches_says_how_to_get_vllm(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "trace").write_text('{"timestamp": 0, "input_length": 512, "hash_ids": [1]}')
    monkeypatch.setattr(two_caches, "find_spec", lambda name: None)
    with pytest.raises(SystemExit, match="scripts/test-engines --install"):
        two_caches.main([f"--trace={tmp_path / 'trace'}"])


# -- tables and targets


def test_restart_targets_are_looser_only_with_a_second_copy_or_a_disk() -> None:
    def met(copies: int, disk: bool, **measured: float) -> bool:
        ideal = {"kept": 1, "sent_bytes": 0, "written_bytes": 19, "held_bytes": 3200, "failed": 0}
        return restart.meets_targets(ideal | measured, restart.Setup(3, copies, disk, 4 << 30, KIB))

    assert met(2, False, sent_bytes=62, kept=0.985)
    assert met(1, True, kept=0.98)
    assert not met(1, False, sent_bytes=62)
    assert not met(1, False, kept=0.985)
    assert not met(2, False, sent_bytes=100)
    assert not met(1, True, kept=0.97)


def test_a_table_compares_the_best_path_with_the_best_peer() -> None:
    rows = [
        row("p2pkv-auto"),
        row("p2pkv-tcp", keys_per_s=1),
        row("memcpy", keys_per_s=9e9),
        row("redis", keys_per_s=80_000),
        row("mooncake-shm", keys_per_s=160_000),
    ]
    assert table(rows).splitlines()[-1].endswith("| 2.00 |")


def reached(rows: list[dict[str, Any]], unit: str) -> float | None:
    what = "same host, batch_get_into 32 × 64 KiB"
    (values,) = (v for t, v in targets.check(rows) if (t.what, t.unit) == (what, unit))
    return values[0] if values else None


def test_a_target_is_measured_against_the_best_peer_by_its_best_call() -> None:
    ours, theirs = row("p2pkv-auto"), row("redis", workload="batch_get", keys_per_s=100_000)
    slower = row("mooncake-shm", keys_per_s=50_000)
    assert reached([ours, theirs, slower], "× best peer") == pytest.approx(3.2)


def test_the_memcpy_baseline_does_not_count_as_a_competing_store() -> None:
    rows = [row("p2pkv-auto"), row("memcpy", keys_per_s=400_000)]
    assert reached(rows, "of memcpy") == pytest.approx(0.8)
    assert reached(rows, "× best peer") is None


def test_multi_client_results_do_not_count_for_single_client_targets() -> None:
    rows = [row("p2pkv-auto", clients=32), row("memcpy")]
    assert reached(rows, "of memcpy") is None


def test_times_have_an_upper_limit_and_rates_a_lower_one() -> None:
    rate = targets.Target("rate", "", 2.0, lambda _: None)
    time = targets.Target("time", "", 2.0, lambda _: None, at_most=True)
    assert [rate.met(1.9), rate.met(2.0), time.met(2.0), time.met(2.1)] == [
        False,
        True,
        True,
        False,
    ]


def test_the_table_of_targets_says_which_were_not_met() -> None:
    text = targets.table([row("p2pkv-auto"), row("memcpy", keys_per_s=640_000)])
    assert "| of memcpy | ≥ 0.80 | 0.50 | **no** |" in text
    assert "\n0 of 1 met" in text


def test_the_median_of_per_round_ratios_decides_a_target() -> None:
    ours = row("p2pkv-auto", turns=[{"keys_per_s": rate} for rate in (100, 140, 30)])
    limit = row("memcpy", turns=[{"keys_per_s": rate} for rate in (100, 200, 50)])
    assert "| ≥ 0.80 | 0.70 (0.60–1.00) | **no** |" in targets.table([ours, limit])


def test_multi_client_results_are_compared_with_redis_at_the_same_client_count() -> None:
    rows = [
        row(store, part="clients", workload="overwrite", clients=clients, keys_per_s=rate)
        for store, clients, rate in (("p2pkv-tcp", 32, 30), ("redis", 4, 5), ("redis", 32, 10))
    ]
    assert "by 32 clients | × redis | ≥ 2.00 | 3.00 | yes |" in targets.table(rows)


# -- the run of all benchmarks


@pytest.mark.processes
def test_a_run_saves_each_output_and_goes_on_after_failures(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "fails.py").write_text("raise SystemExit('broken')")
    (tmp_path / "works.py").write_text("import lib.options; print(6 * 7)")
    monkeypatch.setattr(run_all, "HERE", tmp_path)
    monkeypatch.setattr(run_all, "SECTIONS", {"a": ["fails.py", "engines.py"], "b": ["works.py"]})
    out = tmp_path / "out"
    assert run_all.main([str(out), f"--contest-python={tmp_path / 'missing'}"]) == 1
    assert (out / "a-1.txt").read_text().endswith("\nbroken\n")
    assert "No such file" in (out / "a-2.txt").read_text()
    assert (out / "b-1.txt").read_text().endswith("\n42\n")
    assert run_all.main([str(out), "--sections=b"]) == 0


def test_the_run_gives_the_newest_vllm_to_the_replays_of_its_scheduler(capsys) -> None:
    run_all.main(["out", "--list", "--sections=two_caches,branching"])
    pythons = {shlex.split(line)[0] for line in capsys.readouterr().out.splitlines()}
    assert [Path(python).parts[-3] for python in pythons] == ["vllm-on-cpu"]


def test_the_run_has_each_script_that_the_results_name() -> None:
    page = (BENCHMARKS / "results.md").read_text()
    named = set(re.findall(r"(?:benchmarks|scripts)/(?:run\.py \w+/)?(\w+\.py)", page)) - {
        "run_all.py"
    }
    lines = [line for section in run_all.SECTIONS.values() for line in section]
    assert {Path(line.split()[0]).name for line in lines} == named


def test_the_readme_names_each_script() -> None:
    page = (BENCHMARKS / "README.md").read_text()
    scripts = [*run.scripts(), *(file.name for file in BENCHMARKS.glob("*.py"))]
    assert not [script for script in scripts if f"`{script}`" not in page]


def test_servers_that_start_together_get_different_ports() -> None:
    from lib.compare.processes import free_port

    assert all(len({free_port() for _ in range(64)}) == 64 for _ in range(50))


# -- growth


def test_growth_in_the_first_third_of_a_soak_is_not_a_leak() -> None:
    warm = [float(min(i, 4)) for i in range(12)]
    assert not soak.Curve("a", "fds", warm).grew


def test_one_descriptor_more_per_sample_is_growth() -> None:
    assert soak.Curve("a", "fds", [float(i) for i in range(12)]).grew


def test_memory_may_vary_by_two_megabytes_and_not_more() -> None:
    for last, grew in ((2048.0, False), (2049.0, True)):
        assert soak.Curve("a", "memory_kib", [0.0] * 11 + [last]).grew is grew


# -- plots


def test_the_readme_and_its_picture_have_the_figures_of_the_results() -> None:
    page, readme = readme_picture.RESULTS.read_text(), (BENCHMARKS.parent / "README.md").read_text()
    drawn = readme_picture.PICTURE.read_text()
    assert drawn == readme_picture.draw(page), "run benchmarks/pictures/readme_picture.py"
    quoted = re.findall(r"^\| (?:our worst: )?(.*?) \| (.*?) \| (.*\*\*.*) \|$", readme, re.M)
    assert len(quoted) == 6
    for workload, name, figures in quoted:
        ours, *others = readme_picture.rows_of(page, workload)
        rivals = (row for row in others if row.store != "ideal cache")
        best = max(rivals, key=lambda row: float(row.thousand_tokens_per_s))
        assert name.endswith(best.store)
        hits, cpu = f"{ours.hit_percent} %, {best.hit_percent} %", f"{ours.cpu_ms}, {best.cpu_ms}"
        assert figures == f"{hits} | {best.ratio} | {cpu}"
    worst = min(re.findall(r"^\| \| (?!ideal).*?(\*\*[\d.]+\*\*)", page, re.M))
    assert worst in quoted[-1][2]


def test_the_readme_quotes_the_rates_of_python_calls() -> None:
    results, readme = readme_picture.RESULTS.read_text(), BENCHMARKS.parent / "README.md"
    (line,) = re.findall(r"\| get 4 KiB \|.*", results)
    tcp, *valkey, memcached = (float(cell) for cell in line.split("|")[3:7])
    quoted = re.findall(r"(\d\.\d) times as fast", " ".join(readme.read_text().split()))
    assert [*map(float, quoted)] == pytest.approx([tcp / memcached, tcp / max(valkey)], abs=0.1)


def test_calls_are_compared_with_the_best_rival_of_each_round() -> None:
    names, rates = ("ours", "redis-py", "memcached"), [(6, 3, 1), (6, 1, 6), (8, 2, 2)]
    rounds = [{n: {"per_s": r} for n, r in zip(names, each, strict=True)} for each in rates]
    assert calls.ratio(rounds, "ours", calls.RIVALS) == "2.00 (1.00–4.00)"


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.timed  # Four nodes must start and share the buckets within START_TIMEOUT_S.
def test_the_benchmark_of_calls_runs_with_threads_and_tasks(tmp_path: Path) -> None:
    calls.main(["--parts=cluster", "--rounds=1", "--seconds=0.02", f"--json={tmp_path / 'out'}"])
    rows = json.loads((tmp_path / "out").read_text())["cluster"].values()
    assert [first["p2pkv, TCP"]["per_s"] > 0 for (first,) in rows] == [True] * 10


@pytest.mark.long
@pytest.mark.processes
def test_plots_are_drawn_of_a_run(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    from pictures import plot

    rows = [
        row(store, size_bytes=size, workload=workload)
        for store in ("p2pkv-auto", "redis", "memcpy")
        for size in (4 * KIB, 64 * KIB)
        for workload in ("batch_get_into", "batch_put", "get", "put")
    ]
    for file in plot.write(rows, tmp_path):
        assert file.read_bytes().startswith(b"\x89PNG")


def test_every_public_call_has_a_case_in_the_benchmark() -> None:
    def timed(of_subject: list[cases.Case]) -> set[str]:
        return {call for case in of_subject for call in case.calls.split()}

    def calls_of(kind: type) -> set[str]:
        return {name for name, _ in inspect.getmembers(kind, callable) if name[0] != "_"}

    record = Path(__file__).with_name("api.txt").read_text()
    documented = set(re.findall(r"\bClient\.(\w+)", record))
    for kind in Client, AsyncClient:
        assert timed(every.SUBJECTS[kind.__name__]) == calls_of(kind) & documented
    assert timed(cases.SHIM) == calls_of(MooncakeDistributedStore) - set(cases.NODE_CALLS)


@pytest.mark.processes
@pytest.mark.long
def test_every_case_of_the_benchmark_runs_without_a_miss_or_an_error(monkeypatch) -> None:
    monkeypatch.setattr(every, "ROUND_CALLS_MAX", 1)
    monkeypatch.setattr(every, "SCALES", [1])
    results = every.main(["shm"], "", rounds=1, buckets=64)
    assert len(results) == sum(map(len, every.SUBJECTS.values()))
    assert all(costs["shm"][0].ours > 0 for costs in results.values())
