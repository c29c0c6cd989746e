"""Runs each event on a fleet of its own, and one control for each arm."""

from __future__ import annotations

import json
import signal
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

from lib.events import scores
from lib.events.catalog import EVENTS
from lib.events.engine import Shape
from lib.events.hosts import Hosts
from lib.events.player import Player
from lib.fleet_traffic import COPIES, SYSTEM_PROMPT, Trace, endless

HOSTS = [f"n{number}" for number in range(6)]
"""Each node probes all others, so eight would take too much of a core."""
REQUESTS_PER_S = 16
FILL = 0.16
"""This fraction of the trace fills the nodes before the clock begins."""
BEFORE_S = 10.0
AFTER_S = 40.0
CONTROL = "control"
REJECTION = "rejected, since lookups timed out in the control: free the machine, or lower --jobs"

_setting_up: Any = None
"""Fleets start and fill one at a time, so that those which run by the clock keep a core."""


class Setting(NamedTuple):
    trace: Trace
    engines: int
    shape: Shape
    logs: Path | None


class Run(NamedTuple):
    outcomes: list[scores.Outcome]
    began: float
    ended: float
    wrong: int
    served_after_s: float | None
    trouble: str
    """Says why the event did not end, if it did not."""

    @property
    def timeouts(self) -> int:
        return sum(outcome.timed_out for outcome in self.outcomes)


def longest_prompt(trace: Trace) -> int:
    return len(SYSTEM_PROMPT) + max(len(blocks) for _, blocks in trace)


def node_of_system_prompt(hosts: Hosts) -> str:
    for engine in hosts.engines.values():
        if nodes := engine.nodes_of_system_prompt():
            return nodes[0]
    raise RuntimeError("no engine finds the system prompt in the store")


def run(setting: Setting, arm: str, event: str, control_s: float = 0) -> Run:
    with ExitStack() as stack:
        # An interrupt ends a run, but no idle worker, whose death would leave the pool locked.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGINT, signal.SIG_IGN)
        if setting.logs:
            folder = setting.logs / f"{arm}-{event}"
            folder.mkdir(parents=True, exist_ok=True)
        else:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="p2pkv-fleet-")))
        with _setting_up:
            hosts = Hosts(stack, folder, arm, setting.shape)
            player = _set_up(hosts, setting)
            memory_used = _least_memory_used(hosts)
        served_after_s, trouble = None, ""
        with player:
            time.sleep(BEFORE_S)
            victim, began = node_of_system_prompt(hosts), player.now()
            try:
                if event == CONTROL:
                    time.sleep(max(0.0, control_s))
                else:
                    served_after_s = EVENTS[event](hosts, victim)
            except TimeoutError as e:
                trouble = str(e)
            ended = player.now()
            time.sleep(BEFORE_S if event == "power_cut" else AFTER_S)
        wrong = player.wrong_in_fill + sum(outcome.wrong for outcome in player.outcomes)
        result = Run(sorted(player.outcomes), began, ended, wrong, served_after_s, trouble)
        notes = {"victim": victim, "least_memory_used": memory_used}
        (folder / "run.json").write_text(json.dumps(notes | result._asdict()))
    return result


def _set_up(hosts: Hosts, setting: Setting) -> Player:
    hosts.start_nodes(HOSTS)
    hosts.wait_settled()
    for host in HOSTS[: setting.engines]:
        # Over shared memory, the clients' reservations would take much of such small nodes.
        hosts.add_engine(host, path="tcp")
    hosts.start_engines(hosts.engines)
    trace_s = COPIES * len(setting.trace) / REQUESTS_PER_S
    player = Player(hosts, endless(setting.trace, setting.engines), trace_s)
    player.fill(FILL)
    return player


def _least_memory_used(hosts: Hosts) -> float:
    """Returns the fraction that is used of the emptiest node's memory."""
    figures = []
    for cluster in set(hosts.cluster_of.values()):
        with cluster.client(path="tcp") as client:
            figures += [node.figures for node in client.stats().values()]
    return min(node["memory_used_bytes"] / node["memory_limit_bytes"] for node in figures)


def row_of(arm: str, event: str, result: Run, control: Run | None) -> dict[str, Any]:
    """The failures and wrong blocks of the control count for each row that relies on it.

    Nothing happens to a control, so its timeouts mean that the machine was too busy. They reject
    the row, which then has no ratios and no timeline.
    """
    runs = [result, control] if control else [result]
    failures = [outcome.failure for run in runs for outcome in run.outcomes if outcome.failure]
    row: dict[str, Any] = {"arm": arm, "event": event}
    rejection = ""
    if control:
        ratios = scores.ratios(result.outcomes, control.outcomes, result.began, result.ended)
        if control.timeouts:
            ratios, rejection = dict.fromkeys(ratios), REJECTION
        row |= ratios | {"control_timeouts": control.timeouts}
    else:
        row["served_after_s"] = result.served_after_s and round(result.served_after_s, 1)
    row |= {
        "timeouts": result.timeouts,
        "failed": len(failures),
        "wrong": sum(run.wrong for run in runs),
        "trouble": result.trouble or next(iter(failures), rejection),
        "requests": len(result.outcomes),
        "slowest_s": round(max((outcome.took_s for outcome in result.outcomes), default=0), 2),
        "began_s": round(result.began, 1),
        "ended_s": round(result.ended, 1),
    }
    if control and not rejection:
        row["timeline"] = scores.timeline(result.outcomes, control.outcomes)
    return row


def _share(lock: Any) -> None:
    global _setting_up
    _setting_up = lock


def measure(
    setting: Setting, cases: Sequence[tuple[str, str]], jobs: int
) -> Iterator[dict[str, Any]]:
    """Yields a row for each pair of an arm and an event."""
    context = get_context("spawn")
    with ProcessPoolExecutor(jobs, context, _share, (context.Lock(),)) as pool:
        try:
            longest_first = sorted(cases, key=lambda case: case[1] != "restart")
            runs = {case: pool.submit(run, setting, *case) for case in longest_first}
            compared = [case for case in cases if case[1] != "power_cut"]
            controls = {}
            for arm in dict.fromkeys(arm for arm, _ in compared):
                # A control must last as long as the longest run of its arm.
                ended = max(runs[case].result().ended for case in compared if case[0] == arm)
                controls[arm] = pool.submit(run, setting, arm, CONTROL, ended - BEFORE_S)
            for case in cases:
                control = controls[case[0]].result() if case in compared else None
                yield row_of(*case, runs[case].result(), control)
        finally:
            pool.shutdown(cancel_futures=True)
