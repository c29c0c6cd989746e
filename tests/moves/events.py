"""Carries out an event, as an operator would."""

import signal
import time

from moves.deployment import PATIENCE_S
from moves.drains import Drain

FLUSH_S = 2.0
"""A disk flushes a write within a second."""


def carry_out(deployment, event, number):
    """Returns what the event's drains have said."""
    drains = _drain(deployment, event) if event.is_drain else []
    for node in event.joining:
        deployment.add(node, number + 1)
    if event.leaving:
        _stop(deployment, event)
    for node in event.leaving if event.kind == "cold_restart" else event.restarting:
        if event.kind == "crash":
            time.sleep(FLUSH_S)
            deployment.cluster[node.name].kill()
        elif event.restarting:
            deployment.cluster[node.name].terminate(PATIENCE_S)
        deployment.start_again(node, number + 1)
        deployment.wait_for_rest(event.after, quiet_s=0)
    deployment.wait_for_rest(event.after)
    return drains


def _drain(deployment, event):
    """Checks each node, and then drains them all at the same time."""
    names = [node.name for node in event.leaving]
    results = []
    for words in (["--check"], ["--force"]):
        commands = [deployment.command("drain", name, *words) for name in names]
        results.append(list(map(deployment.finish, commands)))
    held = {m.node for v in deployment.watch().buckets.values() for m in v.record.in_sync}
    assert held.isdisjoint(names), "a drained node still holds buckets"
    return [Drain(name, *a, *b) for name, a, b in zip(names, *results, strict=True)]


def _stop(deployment, event):
    processes = [deployment.cluster[node.name] for node in event.leaving]
    signals = {"kill": signal.SIGKILL, "worker_exit": signal.SIGUSR1}
    for process in processes:
        process.send(signals.get(event.kind, signal.SIGTERM))
    deployment.watch_until(lambda: not any(p.running for p in processes), "the nodes exit")
    for process in processes:
        process.wait(PATIENCE_S)
        if event.kind == "kill":
            process.expire()
