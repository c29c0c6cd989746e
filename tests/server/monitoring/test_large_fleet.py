"""The commands stay readable with 1,000 nodes, and ask only some of them at a time."""

import asyncio
import json
import re
import subprocess
import sys

import pytest
from made_up_fleet import ABILITIES, fleet, name_of, served
from msgspec.structs import replace
from rich.console import Console

from p2pkv import ClientConfig, clock
from p2pkv.commands import checks, doctor, measure, screen, status
from p2pkv.commands.survey import ClusterObserver
from p2pkv.host import descriptors
from p2pkv.protocol.wire import Kind, Welcome
from p2pkv.server.monitoring.overview import overview
from p2pkv.transport.shared_memory import host_id
from p2pkv.types import Member


@pytest.mark.long_unless("silent")
@pytest.mark.parametrize("how", ["silent", "dead", "restarting"])
def test_a_thousand_nodes_fit_a_terminal(how, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setenv("LINES", "50")
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    seen = fleet(1000, 50, how)
    for said in seen.answering.values():
        said.stats.figures["disk_over_budget"] = 1
    seen.nodes[f"{name_of(500)}@1"].stats.figures["disk_errno"] = 5
    shown = overview(seen)
    assert len(shown["findings"]) >= 1000
    for show in (
        lambda: status._print_status(shown),
        lambda: Console().print(screen.draw(shown | {"events": []}, 40)),
        lambda: doctor._print_checks(list(checks.cluster(seen))),
    ):
        show()
        text = capsys.readouterr().out
        assert len(text.splitlines()) < 70
        for part in ("and 43 more)", "and 942 more)", "has disabled its disk tier", name_of(500)):
            assert part in re.sub(r"\s+", " ", text)


def test_piped_status_output_lists_every_node(capsys):
    status._print_status(overview(fleet(40)))
    assert capsys.readouterr().out.count(" serving ") == 40


def test_a_slow_node_is_detected_from_its_peers_round_trip_times():
    seen, slow = fleet(200), f"{name_of(100)}@1"
    for said in seen.answering.values():
        if slow in said.report.round_trips_s:
            said.report.round_trips_s[slow] = 0.05
    (finding,) = (f for f in overview(seen)["findings"] if f.topic == "speed")
    assert (
        f"{name_of(100)} responds slowly to its peers (50 ms, compared with 1.0 ms"
        in finding.message
    )


def test_doctor_measures_this_hosts_node_and_a_few_others():
    welcomes = [Welcome(Member(name_of(n), 1), 1000, ABILITIES) for n in range(1000)]
    welcomes[700] = replace(welcomes[700], abilities=replace(ABILITIES, host=host_id()))
    chosen = measure.sample(welcomes)
    assert (len(set(chosen)), chosen[0]) == (measure.NODES_MAX, name_of(700))
    assert len(measure.sample(welcomes[698:702])) == 4


@pytest.mark.long
@pytest.mark.processes
def test_doctor_reaches_more_nodes_than_it_has_descriptors_for():
    descriptors.raise_limit()
    with served(300) as (seen, asked):
        command = ["prlimit", "--nofile=1024", sys.executable, "-m", "p2pkv", "doctor", "--json"]
        command += ["--no-measure", "--timeout=60", f"--seeds={next(iter(seen.answers))}"]
        done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    of_nodes = [c for c in json.loads(done.stdout)["checks"] if c["check"].startswith("node ")]
    assert [check["state"] for check in of_nodes] == ["ok"] * 300
    assert asked.count(Kind.PING) >= 300


def test_a_larger_cluster_is_polled_less_often(monkeypatch):
    now = clock.monotonic()
    monkeypatch.setattr(clock, "monotonic", lambda: now)

    async def poll_twice(endpoints):
        nonlocal now
        async with ClusterObserver(ClientConfig(seeds=endpoints[:1], timeout_s=60)) as observer:
            await observer.ask(endpoints)
            now += clock.seconds(1.5)
            await observer.ask(endpoints)

    with served(100) as (seen, asked):
        asyncio.run(poll_twice(list(seen.answers)))
    assert asked.count(Kind.STATS) == 100
