"""Carries out an event, as an operator would."""

import signal

from moves.deployment import PATIENCE_S


def join(deployment, event, number):
    for node in event.joining:
        deployment.add(node, number + 1)
    deployment.wait_for_rest(event.before + event.joining)


def leave(deployment, event):
    processes = [deployment.cluster[node.name] for node in event.leaving]
    if event.kind in ("drain", "replace", "replace_two"):
        drains = [deployment.command("drain", process.name) for process in processes]
        try:
            for drain in drains:
                drain.wait(PATIENCE_S)
        finally:
            for drain in drains:
                drain.kill()
                drain.wait()
        held = {
            m.node for v in deployment.cluster.view().buckets.values() for m in v.record.in_sync
        }
        assert held.isdisjoint(p.name for p in processes), "a drained node still holds buckets"
    signals = {"kill": signal.SIGKILL, "worker_exit": signal.SIGUSR1}
    for process in processes:
        process.send(signals.get(event.kind, signal.SIGTERM))
    for process in processes:
        process.wait(PATIENCE_S)
        if event.kind == "kill":
            process.expire()
    if event.kind != "cold_restart":
        deployment.wait_for_rest(event.after)


def restart(deployment, event, number):
    """Restarts nodes one after the other. With ``cold_restart``, the node has already left."""
    for node in event.restarting or event.leaving:
        if event.restarting:
            deployment.cluster[node.name].terminate(PATIENCE_S)
        deployment.start_again(node, number + 1)
        deployment.wait_for_rest(event.after, quiet_s=0)
    deployment.wait_for_rest(event.after)
