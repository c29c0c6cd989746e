"""Starts a seed's etcd and nodes, and engines that use them."""

from clusters import SOON_RESET, SOON_SLOW, Cluster
from keyside import NEW, key_file
from lib.playback.scale import BLOCK_BYTES
from lib.slow_drives import slow_drives

from combinations.fleet import PATIENCE_S, Fleet
from combinations.records import Elsewhere
from combinations.settings import TENANT_SHARE
from p2pkv.store.objects import extent_bytes
from p2pkv.testing.cluster import unsettled

TTL_S = 5.0
CACHE = {
    "lookup_timeout_s": 0.3,
    "transfer_timeout_s": 0.5,
    "open_last_s": 1.0,
    "compute_bytes_per_s": 1000,  # Without a model, computing would always beat loading.
}
PREFILL_OVER_SLOW_READS = 4


class Deployment(Fleet):
    def __init__(self, stack, settings, folder, models, *, slow_reads=None, late_saves=True):
        super().__init__(stack, settings, folder, models)
        self._options, self._violations = [], []
        self._slow_reads, self._late_saves = slow_reads, late_saves
        self._chance, self._is_virtual, self._records = settings.random("cluster"), False, []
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
        self.clients = []
        """Each engine has a client here with the same key."""
        for number, tenant in enumerate(self.tenants):
            self.add_engine(self.engine_module, tenant, self._transfer(number, keys[tenant]))
            client = self.cluster.client(path="tcp", **keys[tenant])
            self.clients.append(stack.enter_context(client))
        self.admin = stack.enter_context(self.cluster.client(path="tcp"))

    @property
    def blocks_per_engine(self):
        """Returns how many blocks of each engine fit into its host's node."""
        caches = self.node_bytes / self._unit * BLOCK_BYTES / extent_bytes(BLOCK_BYTES)
        return int(caches * self.settings.layout.blocks)

    @property
    def prompt_tokens_max(self):
        """Returns the longest prompt that the nodes must keep. It is short only if events have
        removed the nodes of all engines' hosts, since the others may be smaller than one prompt."""
        largest = max(self._memory_of(node.name) for node in self.cluster if node.running)
        if largest >= self.node_bytes:
            return self.settings.layout.cache_tokens
        layout = self.settings.layout
        block_bytes = BLOCK_BYTES * self.settings.shards * len(layout.groups)
        return largest // 2 // block_bytes * layout.block_tokens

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

    def moving_buckets(self):
        records = (bucket.record for bucket in self.cluster.view().buckets.values())
        return sum(record.assigned[0] != record.primary.node for record in records)

    def metric(self, name):
        """Returns the sum of a metric over the nodes."""
        return sum(stats.figures.get(name, 0) for stats in self.admin.stats().values())

    # -- engines

    def use_virtual_time(self):
        self._is_virtual = True
        self.call_all("use_virtual_time")

    def use_real_time(self):
        self._is_virtual = False
        self.call_all("use_real_time")

    def records(self):
        """Returns all that the engines have recorded, as pairs of an engine and a record."""
        for engine, records in enumerate(self.call_all("take_records")):
            self._records += [(engine, record) for record in records]
        return self._records

    def run(self, engine, arrivals=(), aborts=()):
        responses, progress = super().run(engine, arrivals, aborts), self.progress[engine]
        for other, process in enumerate(self.engines):
            if other != engine and self.tenants[other] == self.tenants[engine]:
                for at, text in progress.missed:
                    self._records.append((engine, Elsewhere(at, process.call("in_gpu", text))))
                if progress.has_posted:
                    process.call("deliver_mail")
        return responses

    def violations(self):
        """Returns what the oracles have objected to, also in the engines that were killed."""
        return sum(self.call_all("violations"), self._violations)

    def kill(self, engine):
        self.records()
        self._violations += self.engines[engine].call("violations")
        # No event goes on during the start, so a cluster that is down would stay down.
        self._options[engine]["connect_timeout_s"] = PATIENCE_S if self._is_virtual else 1.0
        super().kill(engine)
        if self._is_virtual:
            self.engines[engine].call("use_virtual_time")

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
            "late_saves": self._late_saves,
            "cache": CACHE,
        }
        self._options.append(options)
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


def _connector(name, role, options):
    return {
        "kv_connector": name,
        "kv_role": role,
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": options,
    }
