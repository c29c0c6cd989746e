"""Runs a seed's etcd and nodes, and observes them without touching a value."""

import shutil
import subprocess
import sys
import time
from functools import cache

import clusters
import grpc
from clusters import LONG_S
from keyside import NEW, key_file

from moves.lru import Routes
from moves.model import Copy
from p2pkv import P2PKVError
from p2pkv.cluster.metadata.authority import discover
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Request
from p2pkv.server.monitoring.polling import document
from p2pkv.server.monitoring.reports import KeyTrace, NodeReport
from p2pkv.testing.recording import LoopThread
from p2pkv.testing.waiting import wait_for

PATIENCE_S = 120.0
"""Nothing in a correct run takes this long, however busy the machine is."""
QUIET_S = 2.0
"""The planner waits up to a second after a change of the nodes, and then asks for their usage."""
POLL_S = 0.25
IN_FLIGHT = 48
BALANCING = {"balance_every_s": 0.5, "network_bytes_per_s": 4 << 20}
"""Load balancing acts within seconds, and a few reads overload a node."""


class NodeProcess(clusters.NodeProcess):
    """A node whose prefix is ``EMBEDDED`` runs in ``worker.py``."""

    EMBEDDED = ("embedded",)

    def _spawn(self, environ):
        if tuple(self._prefix) != self.EMBEDDED:
            return super()._spawn(environ)
        with self._log.open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            command = [sys.executable, "-m", "moves.worker"]
            return subprocess.Popen(command, env=environ, start_new_session=True, **streams)


class Cluster(clusters.Cluster):
    _node_class = NodeProcess

    def view(self):
        return _etcd_loop().run(discover(self.etcd_config(), self.name))


@cache
def _etcd_loop():
    """Returns one event loop for all seeds, and keeps gRPC's poller running for good.

    gRPC stops its poller when the last channel is freed, in whichever thread. That closes a socket
    under the other threads' loops, which then raise ValueError.
    """

    async def hold_poller():
        grpc.aio.init_grpc_aio()

    (thread := LoopThread()).run(hold_poller())
    return thread


class Deployment:
    def __init__(self, stack, settings, plan, folder):
        self.settings, self._plan, self.folder, self._stack = settings, plan, folder, stack
        self._written, self._view = {}, None
        self._routes, self._members = Routes(), {}
        fields = {"replication_factor": settings.copies, "bucket_count": settings.buckets}
        fields |= {"ucx": "off", "http_address": "off", "rebuild_delay_s": 0.5, "lease_s": 2.0}
        fields |= {"drain_timeout_s": LONG_S, "restart_timeout_s": LONG_S}
        fields |= BALANCING if settings.is_full else {"balance_every_s": 0}
        if settings.tenants:
            fields["key_file"] = key_file(folder / "key", NEW)
        self.cluster = Cluster(0, **fields)
        stack.callback(self._stop)
        self.cluster.start()
        # Shared memory would reserve part of these small nodes for each connection.
        self.clients = {"": stack.enter_context(self.cluster.client(path="tcp"))}
        for node in plan.nodes:
            self.add(node, 0)
        self.wait_for_rest(plan.nodes)
        for tenant, share in settings.tenant_shares.items():
            key = str(self.cluster.add_tenant(tenant, **share._asdict()))
            client = self.cluster.client(path="tcp", key_file=key)
            self.clients[tenant] = stack.enter_context(client)

    # -- nodes

    def add(self, node, next_event):
        fields = {"host": node.host, "zone": node.zone, "hard_pin_quota": node.pin_quota}
        fields |= {"weight": node.weight} if node.weight else {}
        if node.disk:
            fields["disk_writes_per_day"] = 0.01 if self.settings.is_budget_spent else 0
        fields["prefix"] = () if node.program == "node" else NodeProcess.EMBEDDED
        self.cluster.add_node(node.name, wait=False, **fields, **self._changing(node, next_event))

    def start_again(self, node, next_event):
        self.cluster[node.name].start(**self._changing(node, next_event))

    def _changing(self, node, next_event):
        on_stop = "keep" if self._plan.keeps_memory(node.name, next_event) else "drain"
        disk = {"disk_limit": node.disk, "disk_path": self._drives(node)} if node.disk else {}
        return {"memory_limit_bytes": node.memory, "on_stop": on_stop} | disk

    def _drives(self, node):
        folders = [self.folder / f"{node.name}.{number}.disk" for number in range(node.drives)]
        for folder in folders:
            folder.mkdir(exist_ok=True)
        return list(map(str, folders))

    def command(self, *words):
        """Starts ``p2pkv`` with these words, and returns its process for ``finish``."""
        config = next(iter(self.cluster)).config
        command = [sys.executable, "-m", "p2pkv", *words, f"--cluster={config.cluster}"]
        command += [f"--etcd-endpoints={config.etcd.endpoints[0]}", f"--timeout={PATIENCE_S}"]
        command += [f"--key-file={config.key_file}"] * bool(config.key_file)
        name = f"{len(list(self.folder.glob('command-*')))}-{'-'.join(words)}"
        with (path := self.folder / f"command-{name}.log").open("wb") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process, path

    def finish(self, command):
        """Waits for a command, and returns its exit code and its output."""
        process, path = command
        self.watch_until(lambda: process.poll() is not None, f"{path.stem} ends")
        return process.returncode, path.read_text()

    def _stop(self):
        for node in self.cluster:
            (self.folder / f"{node.name}.log").write_text(node.log(1 << 20))
            node.end()
        self.cluster.stop(check=False)
        for disk in self.folder.glob("*.disk"):
            shutil.rmtree(disk)

    # -- placement

    @property
    def placement(self):
        """Returns the nodes of each bucket, primary first, as of the last ``wait_for_rest``."""
        records = [self._view.buckets[bucket].record for bucket in range(self.settings.buckets)]
        names = [[member.node for member in (r.primary, *r.in_sync)] for r in records]
        return [tuple(dict.fromkeys(each)) for each in names]

    def has_moved(self):
        return self.watch().buckets != self._view.buckets

    def watch(self):
        """Returns the cluster's view, and notes where the buckets are for ``take_routes``."""
        view = self.cluster.view()
        for bucket, found in view.buckets.items():
            members = {found.record.primary, *found.record.in_sync}
            before = self._members.get(bucket, members)
            names, earlier = ({member.node for member in each} for each in (members, before))
            # With two copies, a node that has restarted gets its buckets by snapshots.
            new = (
                {m.node for m in members - before} if self.settings.copies > 1 else names - earlier
            )
            self._routes.note(bucket, names, new | (set(found.record.assigned) - names))
            self._members[bucket] = members
        return view

    def watch_until(self, condition, what):
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline, f"timed out before {what}"
            self.watch()
            time.sleep(POLL_S)
        self.watch()

    def take_routes(self):
        """Returns where the buckets have been since the last call."""
        routes, self._routes = self._routes, Routes()
        self.watch()
        return routes

    def wait_for_rest(self, nodes, quiet_s=QUIET_S):
        """Waits until only these nodes hold buckets, and no record has changed for ``quiet_s``.

        It cannot wait for their shares, since a bucket may stay where it is for lack of room.
        """
        names, since = {node.name for node in nodes}, time.monotonic()
        deadline = since + PATIENCE_S
        while True:
            before = self._view
            reason = self._unrest(names)
            if reason or before is None or self._view.buckets != before.buckets:
                since = time.monotonic()
            is_quiet = not reason and time.monotonic() - since >= quiet_s
            if is_quiet and not (reason := self._queued_moves()):
                return
            assert time.monotonic() < deadline, f"no rest: {reason or 'buckets keep moving'}"
            time.sleep(POLL_S)

    def _unrest(self, names):
        for name in names:
            assert self.cluster[name].running, f"{name} has exited"
        if starting := [name for name in names if not self.cluster[name].serves]:
            self.watch()
            return f"{starting} do not serve"
        view = self._view = self.watch()
        if view.nodes.keys() != names or view.restarting or view.planner is None:
            return f"{sorted(view.nodes)} are registered, and the planner is {view.planner}"
        if len(view.buckets) < self.settings.buckets:
            return "a bucket has no record"
        boots = {name: record.boot for name, record in view.nodes.items()}
        for bucket, versioned in view.buckets.items():
            record = versioned.record
            held = {
                member.node for member in record.in_sync if boots.get(member.node) == member.boot
            }
            if held != set(record.assigned) or len(held) != len(record.in_sync):
                return f"bucket {bucket} is moving: {record}"
            if record.primary.node != record.assigned[0]:
                return f"bucket {bucket} is changing its primary: {record}"
            if len(held) < min(self.settings.copies, len(names)):
                return f"bucket {bucket} lacks a copy: {record}"
        return ""

    def _queued_moves(self):
        request = self._view.planner.node, wire.Kind.INSPECT, wire.Inspect(False)
        try:
            (report,) = self._ask([request], NodeReport)
        except P2PKVError as error:
            return str(error)
        return f"{report.moves_queued} moves are queued" if report.moves_queued else ""

    # -- values and metrics

    def _ask(self, requests, kind):
        client, nodes = self.clients[""], self._view.nodes
        requests = [Request(nodes[name].control[0], *message) for name, *message in requests]
        responses = client._driver.run(client._ops.context(None).exchange(requests))
        documents = [document(response, kind) for response in responses]
        assert None not in documents, f"no response: {responses[documents.index(None)]}"
        return documents

    def copies(self, values):
        """Returns for each value what the nodes of its bucket say about it, primary first."""
        placement, found = self.placement, {value.key: [] for value in values}
        queries = [(name, value) for value in values for name in placement[value.bucket]]
        for first in range(0, len(queries), IN_FLIGHT):
            batch, began = queries[first : first + IN_FLIGHT], time.monotonic()
            keys = [(name, self.clients[v.tenant].tenant_prefix + v.key) for name, v in batch]
            traces = self._ask([(n, wire.Kind.TRACE, wire.Trace(k)) for n, k in keys], KeyTrace)
            between = began, time.monotonic()
            for (_, value), trace in zip(batch, traces, strict=True):
                facts = trace.bytes, tuple(trace.options), trace.expires_s, between, trace.reason
                found[value.key].append(Copy(*facts))
        return found

    def metrics(self):
        """Returns the metrics of each node, by its name."""
        stats = self.clients[""].stats()
        for member, each in stats.items():
            self._written[member] = each.figures.get("disk_written_bytes_total", 0)
        return {member.partition("@")[0]: each.figures for member, each in stats.items()}

    def wait_for_writes(self):
        """Waits until the backups have applied all puts, and the disks have written them.

        A backup holds a put as an allocation until the primary's next message says that it is
        committed.
        """
        gauges = ["allocations"] + ["disk_writes_waiting"] * (not self.settings.is_budget_spent)

        def are_done():
            return not any(node.get(gauge) for node in self.metrics().values() for gauge in gauges)

        wait_for(are_done, f"these are 0 on all nodes: {gauges}", PATIENCE_S)

    def written_to_disk(self, name):
        """Returns the bytes that all processes of a node had written, at the last ``metrics``."""
        return sum(size for who, size in self._written.items() if who.startswith(f"{name}@"))
