"""Runs etcd and nodes as local child processes, for ``p2pkv up``."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from p2pkv.commands import shared_trial
from p2pkv.commands.fork_server import ForkServer, Launch
from p2pkv.commands.local_disks import LocalDisks, node_id, paths_of
from p2pkv.commands.output import FAILED, UNREACHABLE, USAGE, Failure, say
from p2pkv.config import (
    BY_DEFAULT,
    PORTS,
    RUNS_HERE,
    ClientConfig,
    NodeConfig,
    build,
    config_sources,
    is_from_host_file,
    replace,
)
from p2pkv.config.config_sources import described
from p2pkv.host import local_state
from p2pkv.host.processes import start_time

if TYPE_CHECKING:
    from p2pkv.cluster.metadata.records import View
    from p2pkv.etcd_server import EtcdCluster, EtcdServer
    from p2pkv.server.monitoring.reports import NodeResponse

READY_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 10.0
DISK_STOP_TIMEOUT_S = 60.0
"""The shutdown timeout of nodes with a disk tier, which first flush their unwritten values to
disk."""
POLL_S, POLL_PER_NODE_S = 0.2, 0.025
"""The minimum and the per-node interval for polling the cluster metadata during startup. A larger
cluster is polled less often, which leaves more CPU time for its nodes."""
_LOG_TAIL_BYTES = 2000
_LOGIN = ("etcd.user", "etcd.password", "etcd.ca_file", "etcd.cert_file", "etcd.key_file")


class ChildNode:
    """One node that the fork server has started."""

    def __init__(self, server: ForkServer, launch: Launch) -> None:
        self.node_id = launch.node_id
        self.log = Path(launch.log)
        self.pid = server.pids[launch.node_id]
        self.reported = False
        self._server = server

    @property
    def exit_code(self) -> int | None:
        """None while the node runs, and negative if a signal has ended it."""
        return self._server.exit_code(self.pid)

    @property
    def running(self) -> bool:
        return self.exit_code is None

    @property
    def failed(self) -> bool:
        """True if the node has exited unexpectedly."""
        return self.exit_code not in (None, 0)

    def obituary(self) -> str:
        """Describes how the node exited, including the tail of its log if it failed."""
        code = self.exit_code
        if not code:
            return f"node {self.node_id} left the cluster on request"
        how = f"exit code {code}" if code > 0 else f"signal {signal.Signals(-code).name}"
        return f"node {self.node_id} exited ({how}); the end of {self.log}:\n{tail(self.log)}"


class LocalCluster:
    """The etcd and node processes of a ``p2pkv up`` cluster.

    Call ``start`` and ``wait_ready``, poll ``deaths``, and finally call ``stop``. All nodes share
    ``config``, except for their ids, ports and disk directories.
    """

    def __init__(
        self, config: NodeConfig, nodes: int, own_etcd: bool, *, is_shared: bool = False
    ) -> None:
        self.config, self.is_shared = config, is_shared
        self.cluster = config.cluster
        self.count = nodes
        self.endpoints = () if own_etcd else config.etcd.endpoints
        self.nodes: list[ChildNode] = []
        self._fork_server: ForkServer | None = None
        self._etcd: EtcdCluster | None = None
        self._etcd_reported = False
        self.disks = LocalDisks(config, nodes) if own_etcd and config.disk_path else None

    @property
    def own_etcd(self) -> EtcdServer | None:
        return self._etcd.members[0] if self._etcd else None

    def start(self) -> None:
        """Starts all processes without waiting for the nodes. Raises AuthorityUnavailable."""
        from p2pkv.etcd_server import EtcdCluster

        local_state.note_failure(self.cluster, "")
        if self.is_shared:
            self.config = shared_trial.with_key(self.config)
        log = local_state.directory(self.cluster) / "fork-server.log"
        server = ForkServer(config_sources.as_environment(self.config, os.environ), log)
        self._fork_server = server
        if self.endpoints:
            self._view()
        else:
            directory = self.disks.open() if self.disks else None
            self._etcd = EtcdCluster(1, dies_with_parent=True, directory=directory)
            self._save(False)
            self.endpoints = self._etcd.start().endpoints
            no_login = dict.fromkeys(_LOGIN, "")
            self.config = replace(self.config, **no_login, **{"etcd.endpoints": self.endpoints})
            if self.disks:
                self._forget_other_nodes()
        self._save(False)
        self._start_nodes(server)
        if len(self.nodes) < self.count:
            raise Failure(f"the nodes could not be started; the end of {log}:\n{tail(log)}")

    def _forget_other_nodes(self) -> None:
        """Forgets nodes that were added manually in an earlier run, so that their buckets recover.

        Those nodes cannot find the restarted etcd.
        """
        import asyncio

        from p2pkv.cluster.metadata.authority import EtcdAuthority
        from p2pkv.cluster.metadata.records import holders

        async def forget() -> None:
            async with EtcdAuthority(self.config.etcd, self.cluster) as authority:
                held = {member.node for member in holders(await authority.load())}
                for node in sorted(held.difference(map(node_id, range(self.count)))):
                    say(f"node {node} was not started by `up`; values that only it held are lost")
                    await authority.forget(node)

        asyncio.run(forget())

    def _start_nodes(self, server: ForkServer) -> None:
        directory = local_state.directory(self.cluster)
        launches = [
            Launch(
                config.node_id,
                str(directory / f"{config.node_id}.log"),
                config_sources.as_environment(config, os.environ),
            )
            for config in map(self._config_of, range(self.count))
        ]
        for launch in launches:
            Path(launch.log).write_bytes(b"")
        server.launch(launches)
        self.nodes = [ChildNode(server, each) for each in launches if each.node_id in server.pids]
        self._save(False)

    def _config_of(self, index: int) -> NodeConfig:
        """Returns one node's settings. Fixed ports are offset per node, so that they do not
        clash."""
        fixed = {name: port for name in PORTS if (port := getattr(self.config, name))}
        if self.config.http and self.config.http[1]:
            fixed["http_address"] = self.config.http[1]
        span = max(fixed.values(), default=0) - min(fixed.values(), default=0) + 1
        ports: dict[str, object] = {name: port + index * span for name, port in fixed.items()}
        if http_port := ports.get("http_address"):
            ports["http_address"] = f"{self.config.http_address.rpartition(':')[0]}:{http_port}"
        own = {"node_id": node_id(index), "disk_path": paths_of(self.config, index)}
        return replace(self.config, on_stop="drain", **own, **ports)

    def unused_settings(self, clients: ClientConfig) -> Iterator[str]:
        """Yields a warning for each setting that ``up`` ignores, or that would misdirect
        clients."""
        origins = config_sources.origins(self.config)
        if origins.get("node_id"):
            yield f"{described(self.config, 'node_id')} is ignored: the nodes are n1, n2, ..."
        # A configured etcd is used only with --etcd, because the trial nodes would otherwise join
        # any existing cluster with this name.
        if not self.endpoints and origins["etcd.endpoints"] not in (BY_DEFAULT, RUNS_HERE):
            yield (
                f"{described(self.config, 'etcd.endpoints')} is ignored without --etcd; clients "
                "that have this setting will not find this cluster"
            )
        if self.config.on_stop != "drain":
            yield f"{described(self.config, 'on_stop')} is ignored: `down` frees the memory"
        if clients.seeds and not self.config.control_port and not is_from_host_file(clients):
            seeds = described(clients, "seeds")
            yield f"{seeds} directs clients elsewhere, so they will not find this cluster"

    def wait_ready(self, stopped: Callable[[], bool]) -> bool:
        """Waits until every bucket is on its assigned nodes.

        Returns False if ``stopped()`` becomes true first. Raises Failure if a process exits or
        startup stalls.
        """
        deadline = time.monotonic() + READY_TIMEOUT_S
        states: set[str] = set()
        while not stopped():
            for sentence in self.deaths():
                refused = any(node.exit_code == USAGE for node in self.nodes)
                raise Failure(sentence, USAGE if refused else FAILED)
            view = self._view()
            waiting = self.missing(view)
            if not waiting:
                nodes = [record.control[0] for record in view.nodes.values() if record.control]
                local_state.note_nodes(self.cluster, self.endpoints, nodes)
                if self.is_shared:
                    http = [url for each in self.query_nodes() if (url := each.label("http"))]
                    shared_trial.publish(self.config, nodes, http)
                self._save(True)
                return True
            if waiting not in states:  # Any progress restarts the timeout.
                states.add(waiting)
                deadline = time.monotonic() + READY_TIMEOUT_S
            if time.monotonic() > deadline:
                raise Failure(f"no progress in {READY_TIMEOUT_S:.0f} s: {waiting}", UNREACHABLE)
            time.sleep(max(POLL_S, POLL_PER_NODE_S * self.count))
        return False

    def query_nodes(self) -> list[NodeResponse]:
        """Returns the responses of the nodes, even if another process has started them."""
        from p2pkv.commands.survey import ask_nodes

        state = local_state.read(self.cluster)
        if not (state and (seeds := local_state.noted_nodes(self.cluster, state.endpoints))):
            return []
        key_file = state.key_file or self.config.key_file
        fields = {"cluster": self.cluster, "seeds": seeds, "key_file": key_file}
        return list(ask_nodes(build(ClientConfig, fields), seeds).values())

    def _view(self) -> View:
        import asyncio

        from p2pkv.cluster.metadata.authority import discover

        return asyncio.run(discover(self.config.etcd, self.cluster))

    def missing(self, view: View) -> str:
        """Returns what still has to happen until the ring is complete, or "" if nothing."""
        from p2pkv.cluster.metadata.records import registered

        absent = [n.node_id for n in self.nodes if n.node_id not in view.nodes]
        if absent:
            return f"waiting for {', '.join(absent)} to register"
        total = view.meta.bucket_count if view.meta else 0
        alive = registered(view)
        holding = {member.node for v in view.buckets.values() for member in v.record.in_sync}
        if unavailable := sorted(holding - view.nodes.keys()):
            return f"waiting for {', '.join(unavailable)}, which held buckets; see `p2pkv forget`"
        settled = sum(
            v.record.primary in alive
            and v.record.assigned[:1] == (v.record.primary.node,)
            and {m.node for m in v.record.in_sync}.issuperset(v.record.assigned)
            for v in view.buckets.values()
        )
        owners = {v.record.primary.node for v in view.buckets.values()}
        idle = [n.node_id for n in self.nodes if n.node_id not in owners]
        if settled < total or total == 0:
            return f"{settled} of {total} buckets are in place"
        return (
            f"waiting for {', '.join(idle)} to get buckets" if idle and total >= len(alive) else ""
        )

    def deaths(self) -> Iterator[str]:
        """Yields a sentence for each process that has exited since the last call."""
        server = self.own_etcd
        if server is not None and not server.running and not self._etcd_reported:
            self._etcd_reported = True
            yield f"etcd exited; the end of its log:\n{server.log_tail()}"
        for node in self.nodes:
            if not node.running and not node.reported:
                node.reported = True
                yield node.obituary()

    @property
    def failed(self) -> bool:
        """True if any process has exited unexpectedly."""
        return self._etcd_reported or any(n.failed for n in self.nodes)

    @property
    def anything_left(self) -> bool:
        return any(n.running for n in self.nodes)

    def stop(self) -> None:
        """Stops the nodes without draining them, then etcd, and removes the cluster's state
        file."""
        if server := self._fork_server:
            for pid in server.pids.values():
                server.send_signal(pid, signal.SIGINT)
            limit_s = DISK_STOP_TIMEOUT_S if self.config.disk_path else STOP_TIMEOUT_S
            deadline = time.monotonic() + limit_s
            for pid in server.pids.values():
                server.exit_code(pid, max(0.0, deadline - time.monotonic()))
            server.close()
        if self._etcd is not None:
            self._etcd.stop()
        if self.disks:
            self.disks.close()
        if any(node.failed for node in self.nodes):
            free_memory_of_killed_nodes()
        shared_trial.withdraw(self.cluster)
        local_state.remove(self.cluster)

    def _save(self, ready: bool) -> None:
        processes = [_process_identity(n.node_id, n.pid, str(n.log)) for n in self.nodes]
        server = self.own_etcd
        if server is not None and server.running:
            processes.append(_process_identity("etcd", server.pid, ""))
        key_file = (
            os.path.abspath(os.path.expanduser(self.config.key_file)) if self.is_shared else ""
        )
        state = local_state.LocalState(
            self.cluster, os.getpid(), self.endpoints, tuple(processes), ready, key_file
        )
        local_state.write(state)


def free_memory_of_killed_nodes() -> None:
    from p2pkv.store.arena import remove_stale

    remove_stale()


def _process_identity(name: str, pid: int, log: str) -> local_state.ProcessIdentity:
    return local_state.ProcessIdentity(name, pid, start_time(pid) or 0, log)


def tail(path: Path) -> str:
    """Returns the tail of a log file, omitting the JSON lines that duplicate its messages."""
    try:
        text = path.read_bytes()[-_LOG_TAIL_BYTES:].decode(errors="replace")
    except OSError:
        return ""
    return "\n".join(line for line in text.splitlines() if line and not line.startswith('{"'))
