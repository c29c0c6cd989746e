"""Carries out an event, as an operator would."""

import inspect
import signal
import time

from moves.deployment import PATIENCE_S
from moves.drains import Drain
from p2pkv.commands.drain import drain

FLUSH_S = 2.0
"""A disk flushes a write within a second."""
FORCE = ["--force"] if "force" in inspect.signature(drain).parameters else []
"""Release 0.12 refuses no drain, and lacks this option."""
STALL_S = 0.5
MOVE_S = 8.0
"""A fault waits this long for a bucket to move, which none may do for lack of room."""


def carry_out(deployment, event, number):
    """Returns what the event's drains have said."""
    if event.crashing:
        time.sleep(FLUSH_S)
    for node in event.joining:
        deployment.add(node, number + 1)
    if event.fault:
        _interrupt(deployment, event, number)
    drains = _drain(deployment, event) if event.is_drain else []
    if event.leaving:
        _stop(deployment, event)
    for node in event.leaving if event.kind == "cold_restart" else event.restarting:
        if event.kind == "crash":
            deployment.cluster[node.name].kill()
        elif event.restarting:
            deployment.cluster[node.name].terminate(PATIENCE_S)
        deployment.start_again(node, number + 1)
        deployment.wait_for_rest(event.after, quiet_s=0)
    deployment.wait_for_rest(event.after)
    return [] if event.fault else drains  # They have seen only the rest of such a drain.


def _interrupt(deployment, event, number):
    """Starts the event's drains, and injects its fault while buckets move."""
    fault, cluster = event.fault, deployment.cluster
    [etcd], victim = cluster.etcd.members, cluster[fault.node.name]
    deployment.watch_until(lambda: victim.serves, "the victim has started")
    for node in event.leaving:
        deployment.clients[""].drain(node.name)
    before, deadline = _primaries(cluster), time.monotonic() + MOVE_S
    while _primaries(cluster) == before and time.monotonic() < deadline:
        deployment.watch()
    if fault.stalls_etcd:
        etcd.pause()
        time.sleep(STALL_S)
    victim.kill() if fault.kind == "kill" else victim.pause()
    if fault.stalls_etcd:
        etcd.resume()
    if fault.kind == "kill":
        deployment.start_again(fault.node, number + (fault.node not in event.leaving))
        deployment.watch_until(lambda: victim.serves, "the victim is back")
    else:
        time.sleep(2 * STALL_S)
        victim.resume()


def _primaries(cluster):
    return {bucket: found.record.primary for bucket, found in cluster.view().buckets.items()}


def _drain(deployment, event):
    """Checks each node, and then drains them all at the same time."""
    names = [node.name for node in event.leaving]
    results = []
    for words in (["--check"], FORCE):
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
