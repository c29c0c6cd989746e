"""Removes a host from its cluster, for ``p2pkv leave`` and after a failed join."""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress

from p2pkv.cluster.etcd.term_files import term_of
from p2pkv.cluster.metadata.records import View
from p2pkv.commands import survey
from p2pkv.commands.drain import (
    POLL_S,
    held,
    left_behind,
    loss_in_words,
    progress_of,
    request_drain,
)
from p2pkv.commands.drain_losses import DrainLosses
from p2pkv.commands.hosts import addresses, settings
from p2pkv.commands.hosts.installation import RECORD, HostFolders, Installation
from p2pkv.commands.hosts.own_etcd import (
    ETCD_START_S,
    await_view,
    catch_up,
    read_cluster,
    read_filled,
)
from p2pkv.commands.hosts.programs import pause
from p2pkv.commands.hosts.services import services_of
from p2pkv.commands.output import UNREACHABLE, USAGE, Failure, say
from p2pkv.config import NodeConfig, host_files
from p2pkv.errors import AuthorityUnavailable, ConfigError, P2PKVError
from p2pkv.host.node_lock import remove_stale_locks
from p2pkv.server.lifecycle.other_clusters import has_other_etcd
from p2pkv.server.monitoring.formatting import counted
from p2pkv.store import arena, kept_memory
from p2pkv.types import NodeId


def leave(*, force: bool, limit_s: float = math.inf) -> str | None:
    """Drains and uninstalls this host. Returns its cluster's name, or None if it was in none.

    Values that have not moved after ``limit_s`` are dropped. ``force`` skips the drain.
    """
    folders = HostFolders.find()
    host = Installation.find(folders)
    if host is None:
        if not host_files.named_folder() and os.path.exists(host_files.SYSTEM / RECORD):
            raise Failure("this host was set up by root, so run this as root", USAGE)
        folders.refuse_other_installation()
        return None
    if not host.record.is_complete:
        host.remove()
        return None
    config = settings.installed(host)
    if not force:
        addresses.require_own(config.bind, folders.settings)
        try:
            config = catch_up(host, config)
            if host.record.etcd_program:
                _refuse_unless_last(host, config)
            elif host.record.has_node:
                _drain_across_take_overs(host, config, limit_s)
        except (AuthorityUnavailable, ConfigError) as e:
            remedy = "make etcd available again, or pass --force, which loses this node's values"
            raise Failure(f"{e}\nNothing was removed: {remedy}.", UNREACHABLE) from None
    elif host.record.is_leaving:
        services_of(host).interrupt_node()  # On SIGTERM the node would keep draining.
    remove(host, config)
    if config.disk_path:
        say(f"The disk tier was kept; `p2pkv disk forget {' '.join(config.disk_path)}` empties it.")
    return config.cluster


def _refuse_unless_last(host: Installation, config: NodeConfig) -> None:
    view = read_filled(host, config)
    # Include unregistered nodes that still own buckets, since their hosts may only be powered off.
    others = {*view.restarting, *survey.ring_parts(view)}
    if host.record.has_node:
        others.discard(NodeId(config.node_id))
    elif not view.nodes and not view.restarting:
        return  # All nodes have left, although bucket records still name the last one.
    if others:
        raise Failure(
            f"this host runs the cluster's etcd, which {', '.join(sorted(others))} still need: "
            "run `p2pkv init --take-over` on one of them first, or pass --force"
        )


def _drain_across_take_overs(host: Installation, config: NodeConfig, limit_s: float) -> None:
    """Drains the node, and retries against the new etcd if a take-over happens meanwhile.

    The old etcd would wrongly show the nodes as stopped.
    """
    deadline = time.monotonic() + limit_s
    while True:
        rank = term_of(config.etcd).rank
        try:
            _drain(host, config, limit_s)
        except (P2PKVError, Failure):
            config = catch_up(host, config)
            if term_of(config.etcd).rank == rank:
                raise
        if term_of(config.etcd).rank == rank:
            return
        await_view(config, ETCD_START_S, lambda view: True)
        limit_s = max(0, deadline - time.monotonic())


def _drain(host: Installation, config: NodeConfig, limit_s: float) -> None:
    """Drains the node, for as long as it runs and another node can accept its buckets."""
    node, operator = NodeId(config.node_id), settings.as_operator(config)
    view = read_filled(host, config)
    if not _can_drain(view, node):
        return
    has_limit = limit_s < math.inf
    deadline = time.monotonic() + (limit_s if has_limit else config.drain_timeout_s)
    how_to_force = None if has_limit else "pass --limit to move only what fits"
    DrainLosses(operator, view, node).announce(how_to_force)
    host.update(is_leaving=True)
    # Send the request even if the node is draining: an earlier run may have had another limit.
    request_drain(operator, node, draining=True, limit_s=limit_s)
    show = progress_of(operator, view, node, config.move_bytes_per_s, limit_s)
    while buckets := sum(held(view, node)):
        show(buckets)
        if time.monotonic() > deadline:
            if not has_limit:
                raise Failure(
                    f"{node} still holds buckets after {config.drain_timeout_s:.0f} s, and is "
                    "still draining: see `p2pkv status` and run this again, with --limit to drop "
                    "what does not move in time"
                )
            say(
                f"The time limit has expired: {node} drops the values of "
                f"{counted(buckets, 'bucket', 'buckets')}."
            )
            services_of(host).interrupt_node()
            return
        pause(POLL_S)
        view = read_filled(host, config)
        if not _can_drain(view, node):
            return
        if not view.nodes[node].draining:  # The node may have restarted.
            rest_s = max(0, deadline - time.monotonic()) if has_limit else math.inf
            request_drain(operator, node, draining=True, limit_s=rest_s)
    values, _ = left_behind(operator, view, node)
    if values:
        say(f"{loss_in_words(values)}.")


def _can_drain(view: View, node: NodeId) -> bool:
    """Returns True if ``node`` is running and another running node can accept its buckets.

    Raises Failure if it holds buckets that could be drained once a stopped node is started.
    """
    takers = [n for n, r in view.nodes.items() if n != node and r.weight and not r.draining]
    if node in view.nodes and takers:
        return True
    if (takers or set(view.restarting) - {node}) and any(held(view, node)):
        raise Failure(
            f"{node} holds buckets, but it or all other nodes are stopped: start them and run "
            "this again, or pass --force to discard its values"
        )
    return False


def remove(host: Installation, config: NodeConfig) -> None:
    """Stops the host's processes, and removes their memory, units and files."""
    services = services_of(host)
    if host.record.has_node:
        services.remove_node(config)
        _free_memory(config)
        if not host.record.etcd_program or host.record.etcd_term.mark != term_of(config.etcd).mark:
            with suppress(P2PKVError, Failure):  # The cluster then times the node out by itself.
                _end_the_wait_for(config)
    if host.record.etcd_program:
        services.remove_etcd()
    # The disk tier's files are kept, so also keep the state folder that records drive failures.
    host.remove(keep_node_state=bool(config.disk_path))


def _free_memory(config: NodeConfig) -> None:
    for file in kept_memory.find_all():
        if (file.cluster, file.node_id) == (config.cluster, config.node_id):
            if (kept := kept_memory.describe(file.path)) and has_other_etcd(kept, config):
                continue
            with suppress(FileNotFoundError, BlockingIOError):
                kept_memory.free(file.path)
    for path, node_id in arena.find_stale():
        if node_id == config.node_id:
            path.unlink(missing_ok=True)
    remove_stale_locks(keeps_records=False)


def _end_the_wait_for(config: NodeConfig) -> None:
    """Notifies the cluster that a node which was stopped without a drain will not return."""
    node, view = NodeId(config.node_id), read_cluster(config)
    # Never forget a registered node. It is either another host's node with the same id, or this
    # node was killed and so announced no restart.
    if node not in view.nodes and (node in view.restarting or any(held(view, node))):
        survey.change(settings.as_operator(config), lambda authority: authority.forget(node))
