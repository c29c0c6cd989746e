"""Starts a seed's etcd, nodes and engines, and passes requests between clients and engines."""

import threading
import time
from contextlib import closing
from typing import NamedTuple

from clusters import SOON_RESET, SOON_SLOW, Cluster
from keyside import NEW, key_file
from lib.playback.hosts import EngineProcess, write_model
from lib.playback.scale import BLOCK_BYTES
from lib.slow_drives import slow_drives

from combinations.settings import TENANT_SHARE
from p2pkv.testing.cluster import unsettled

PATIENCE_S = 120.0
"""Nothing in a correct run takes this long, however busy the machine is."""
TTL_S = 5.0
STEPS = 4
"""The engines take turns, of this many steps each."""
CACHE = {
    "lookup_timeout_s": 0.3,
    "transfer_timeout_s": 0.5,
    "open_last_s": 1.0,
    "compute_bytes_per_s": 1000,  # Without a model, computing would always beat loading.
}
PREFILL_OVER_SLOW_READS = 4
ENGINE_MODULE = "combinations.engine"

_forking = threading.Lock()


class Progress(NamedTuple):
    """An engine's report after some steps."""

    responses: list = ()
    open: list = ()
    loading: list = ()
    """The requests whose loads are in flight, and have not read the store yet."""
    is_saving: bool = False
    is_busy: bool = False
    is_exclusive: bool = False


class Deployment:
    """``folder`` is the seed's own, and its parent keeps the models for all seeds."""

    def __init__(self, stack, settings, folder, slow_reads=None):
        self._slow_reads = slow_reads
        self.settings, self._folder, self._chance = settings, folder, settings.random("cluster")
        self._cache_bytes = settings.layout.blocks * BLOCK_BYTES * settings.shards
        self._unit = self._cache_bytes * settings.hosts.count("n0") * settings.copies
        caches = self._chance.uniform(1.1, 1.6) if settings.memory == "tight" else 30
        self.node_bytes = int(caches * self._unit)
        self.cluster = Cluster(0, **self._node_settings())
        stack.callback(self._stop_nodes)
        self.cluster.start()
        for _ in range(settings.nodes):
            self.add_node()
        self.cluster.wait_settled()
        self.cluster.wait_copied()
        self.tenants = [settings.tenant_of(engine) for engine in range(len(settings.hosts))]
        keys = {tenant: self._key_of(tenant) for tenant in sorted(set(self.tenants))}
        self.logs = [folder / f"engine-{engine}.log" for engine in range(len(self.tenants))]
        self.engines, self.clients = [], []
        """Each engine has a client here with the same key."""
        for number, tenant in enumerate(self.tenants):
            self.engines.append(stack.enter_context(closing(self._engine(number, keys[tenant]))))
            client = self.cluster.client(path="tcp", **keys[tenant])
            self.clients.append(stack.enter_context(client))
        self.admin = stack.enter_context(self.cluster.client(path="tcp"))
        self.progress = [Progress() for _ in self.engines]

    # -- nodes

    def _node_settings(self):
        settings = self.settings
        fields = {"ucx": "off", "on_stop": "keep", "replication_factor": settings.copies}
        if settings.tenants != "none":
            fields["key_file"] = key_file(self._folder / "key", NEW)
        if settings.fence or settings.death or settings.pause:
            fields |= SOON_RESET | SOON_SLOW | {"rebuild_delay_s": 1.0}
        return fields | {"etcd_loss": "fence" if settings.fence else "serve"}

    def add_node(self):
        settings, name = self.settings, f"n{len(list(self.cluster))}"
        fields = {"memory_limit_bytes": self._memory_of(name)}
        if settings.disk != "none":
            (directory := self._folder / name).mkdir()
            fields |= {"disk_path": [str(directory)], "disk_writes_per_day": 0}
            fields["disk_limit"] = int(self._unit * self._chance.choice([2, 2, 16]))
        if settings.disk == "exhausted":
            fields["disk_writes_per_day"] = 0.05
        if settings.disk == "slow":
            variables = slow_drives(
                directory, reads=self._slow_reads or 10 << 20, writes=5 << 20, sync_us=30_000
            )
            fields["prefix"] = ["env", *map("=".join, variables.items())]
        return self.cluster.add_node(name, wait=False, host=name, **fields)

    def _memory_of(self, node):
        settings = self.settings
        is_unequal = settings.sizes == "unequal"
        # Engines overflow to the other hosts' nodes, which must not make tight memory ample.
        if node not in settings.hosts and settings.copies == 1:
            return max(1 << 20, self.node_bytes // (16 if is_unequal else 4))
        return self.node_bytes * (8 if is_unequal and node == "n1" else 1)

    def _key_of(self, tenant):
        if not tenant:
            return {}
        fields = {"memory_min": 0.3, "memory_max": TENANT_SHARE}
        fields["trusted"] = self.settings.path == "shm"
        return {"key_file": str(self.cluster.add_tenant(tenant, **fields))}

    def _stop_nodes(self):
        for node in self.cluster:
            (self._folder / f"{node.name}.log").write_text(node.log(1 << 20))
            node.end()
        self.cluster.stop(check=False)

    def is_settled(self, nodes):
        # A smaller backup is full before its primary is, and then has no room to take over.
        fits = not (self.settings.sizes == "unequal" and self.settings.copies > 1)
        return not unsettled(self.cluster.view(), [n.name for n in nodes], needs_shares=fits)

    def metric(self, name):
        """Returns the sum of a metric over the nodes."""
        return sum(stats.figures.get(name, 0) for stats in self.admin.stats().values())

    # -- engines

    def _engine(self, number, key):
        settings = self.settings
        kind, layers = settings.layers, None
        if settings.model != "tiny":  # The worker gives each layer the shape of one group.
            kind, layers = "full", len(settings.layout.groups)
        model = self._folder.parent / f"{kind}-{layers}-{settings.shards}"
        arguments = model, self._transfer(number, key), settings, self.tenants[number]
        with _forking:
            if not model.exists():
                write_model(model, kind, settings.shards, layers, module=ENGINE_MODULE)
            return EngineProcess(self.logs[number], *arguments, module=ENGINE_MODULE)

    def _transfer(self, number, key):
        settings, chance = self.settings, self.settings.random("connector")
        options = key | {
            "cluster": self.cluster.name,
            "etcd_endpoints": list(self.cluster.etcd.endpoints),
            "connect_timeout_s": PATIENCE_S,
            "host": settings.hosts[number],
            "path": "tcp" if settings.path == "tcp" else None,
            "ttl_s": TTL_S if settings.ttl == "short" else None,
            "blocks_per_group": settings.run_blocks,
            "handover_timeout_s": 0.5,
            "cache": CACHE,
        }
        if self._slow_reads:
            options["cache"] = CACHE | {
                "compute_bytes_per_s": PREFILL_OVER_SLOW_READS * self._slow_reads
            }
        role = "kv_producer" if (settings.roles, number) == ("prefill_decode", 0) else "kv_both"
        ours = _connector("P2PKVConnector", role, options)
        if settings.connector == "alone":
            return ours
        size = self._cache_bytes // 2
        members = [ours, _connector("OffloadingConnector", "kv_both", {"cpu_bytes_to_use": size})]
        return _connector("MultiConnector", "kv_both", {"connectors": chance.sample(members, 2)})

    def call_all(self, method, *arguments):
        return [engine.call(method, *arguments) for engine in self.engines]

    def run(self, engine, arrivals=(), aborts=()):
        """Lets an engine run a few steps, and returns its responses."""
        self.progress[engine] = self.engines[engine].call("run", arrivals, aborts, STEPS)
        return self.progress[engine].responses

    def finish(self, engine, arrivals=()):
        """Runs an engine until it is idle, and returns its responses."""
        responses, deadline = self.run(engine, arrivals), time.monotonic() + PATIENCE_S
        while self.progress[engine].is_busy:
            assert time.monotonic() < deadline, f"hang: {self.call_all('describe')}"
            time.sleep(0.001)
            responses += self.run(engine)
        return responses


def _connector(name, role, options):
    return {
        "kv_connector": name,
        "kv_role": role,
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": options,
    }
