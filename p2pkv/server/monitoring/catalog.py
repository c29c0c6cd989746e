"""Lists the ``p2pkv_*`` metrics that a node exports, with their help texts. Does no I/O.

The Prometheus export takes its help texts from here, and ``scripts/gen_metrics.py`` turns the same
table into docs/metrics.md.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pkv.protocol.vllm_usage import SERIES

PREFIX = "p2pkv_"


class MetricDescription(NamedTuple):
    """Describes one metric. ``name`` is given without PREFIX."""

    name: str
    help: str
    labels: tuple[str, ...] = ()
    histogram: bool = False

    @property
    def type(self) -> str:
        """Returns the metric's type in Prometheus: histogram, counter or gauge."""
        return "histogram" if self.histogram else scalar_type(self.name)


def scalar_type(name: str) -> str:
    """Returns "counter" for a metric whose name ends in ``_total``, and otherwise "gauge"."""
    return "counter" if name.endswith("_total") else "gauge"


_M = MetricDescription

# fmt: off
TOPICS: dict[str, list[MetricDescription]] = {
    "The node": [
        _M("node_info",
           "Always 1. The labels identify the node.",
           labels=("cluster", "node", "version", "host", "zone")),
        _M("ready", "1 if `/ready` returns status 200."),
        _M("uptime_seconds", "Time since the node started."),
        _M("start_time_seconds", "The Unix time at which the node started."),
        _M("log_lines_dropped_total",
           "Log lines that the node dropped because its stderr was full or closed."),
    ],
    "Requests": [
        _M("requests_total",
           "Requests for keys. The operation `read` stands for the gets and lookups that clients "
           "performed in shared memory without contacting the node. The transport is `shm`, "
           "`tcp`, `zmq` or `ucx`.",
           labels=("operation", "transport")),
        _M("request_keys_total",
           "Keys in the requests that the node has served.",
           labels=("operation", "transport")),
        _M("request_bytes_total",
           "Value bytes that requests have read or written.",
           labels=("operation", "transport")),
        _M("request_duration_seconds",
           "Time from the arrival of a request at the node to its response. The operation `read` "
           "is not timed.",
           labels=("operation", "transport"), histogram=True),
        _M("hits_total",
           "Keys that were found by gets. This is not the engines' hit rate, because an engine "
           "gets only what its lookup has found. Use `engine_prompt_tokens_total` for that."),
        _M("misses_total", "Keys that were not found by gets."),
        _M("puts_total",
           "Values that this node stored, including those that it stored as a backup."),
        _M("put_bytes_total",
           "Bytes of the values that this node stored, including those that it stored as a "
           "backup."),
        _M("messages_total",
           "Requests from clients and other nodes, by their kind in the wire protocol.",
           labels=("kind",)),
        _M("refusals_total",
           "Values, requests and connections that the node rejected. A value is rejected for lack "
           "of `memory`, for the hard-pin `quota` or for its `size`. A message is rejected as an "
           "invalid `request` or as `undecodable`. A connection is rejected with `no_key`, "
           "`wrong_key`, `no_session`, `malformed`, `not_encrypted` or `other_user`, or because "
           "its authentication was `too_slow` or too many were authenticating (`crowded`). Values "
           "that exceed their tenant's own share count only for that tenant.",
           labels=("reason",)),
        _M("answers_dropped_total",
           "Responses that the node dropped because the peer had disconnected or its queue was "
           "full."),
    ],
    "What engines report to a node": [
        _M("engines", "Running engines that report to this node."),
        _M("engine_prompt_tokens_total",
           "Prompt tokens that came from the engine's `own` cache, were loaded from `local` "
           "memory, a `remote` host, a `disk`, by a `recall` or in some `other` way, or were "
           "`computed`. Each request counts once, when it begins to run. The hit rate is 1 minus "
           "the share of `computed`.",
           labels=("fingerprint", "model", "source")),
        _M("engine_computed_tokens_total",
           "The computed prompt tokens, by the reason for the miss.",
           labels=("fingerprint", "model", "reason")),
        _M("engine_keys_total",
           "Keys that engines have `found` or `missed` in lookups, `loaded`, `saved`, or "
           "`dropped` instead of saving. Each engine reports to one node, so sum over the nodes. "
           "A node exports its 50 busiest fingerprints.",
           labels=("fingerprint", "model", "outcome")),
        _M("engine_tokens_total",
           "Tokens that engines have `found` or `missed` in lookups, `loaded`, `saved`, or "
           "`dropped` instead of saving. `found` includes the engine's own hits. The LMCache and "
           "Mooncake adapters report no tokens.",
           labels=("fingerprint", "model", "outcome")),
        _M("engine_requests_total",
           "Requests that vLLM and SGLang have started with `exclusive` or `inclusive` caching.",
           labels=("fingerprint", "model", "outcome")),
        _M("engine_loaded_bytes_total", "Bytes that engines have loaded.",
           labels=("fingerprint", "model")),
        _M("engine_local_bytes_total",
           "Bytes that engines have loaded from a node on their own host. Divide by "
           "`engine_loaded_bytes_total` to get the fraction of local bytes.",
           labels=("fingerprint", "model")),
        _M("engine_avoided_seconds_total",
           "The time that engines would have needed to compute the tokens that they loaded, as "
           "they estimate it.",
           labels=("fingerprint", "model")),
        _M("engine_overhead_seconds_total",
           "The total duration of the engines' lookups, recalls and loads. These overlap with each "
           "other and with the engines' steps, so this is not time that an engine has lost.",
           labels=("fingerprint", "model")),
        _M("vllm_nonfinite_age_seconds",
           "Time since a vLLM process last reported NaNs or infinities in what it was to save. "
           "`process` is its host name and process id. A node keeps up to 64 such processes.",
           labels=("tenant", "model", "process")),
    ],
    "Values in memory": [
        _M("objects", "Values in this node's memory, including those that it holds as a backup."),
        _M("value_bytes", "Bytes of the values in this node's memory."),
        _M("objects_removed_total",
           "Values that left memory because they were `evicted`, `expired`, `deleted`, "
           "`overwritten`, `dropped` with their bucket, or `corrupt`.",
           labels=("reason",)),
        _M("evicted_bytes_total",
           "Bytes of the values that were evicted from memory, excluding redundant blocks."),
        _M("redundant_evicted_bytes_total",
           "Bytes of the blocks that were evicted because their engine still had them. No other "
           "eviction metric counts them."),
        _M("out_of_order_evictions_total",
           "Values that were evicted before their turn, because a put needed contiguous memory. "
           "Each can make the rest of a recent prompt useless."),
        _M("compaction_moved_bytes_total",
           "Bytes of the values that were moved in memory to make contiguous space."),
        _M("memory_redundant_bytes",
           "Memory taken by blocks that their engine still has, and that are evicted first."),
        _M("engine_cache_bytes",
           "The total size of the local engines' own KV caches. If a host has several nodes, each "
           "reports a part of the total."),
        _M("memory_lifetime_seconds",
           "How long a new value is expected to stay in memory if nobody reads it. Engines use "
           "this to decide when to save on another host. With tenants, it applies to the cluster "
           "key's values."),
        _M("memory_obtainable_bytes",
           "The memory that the cluster key's values could take, given what the tenants use and "
           "are guaranteed."),
        _M("memory_overflow_ratio",
           "The fraction of the recently stored values that engines on other hosts have saved "
           "here."),
        _M("objects_removed_bytes_total",
           "Bytes of the values that left memory, by reason.",
           labels=("reason",)),
        _M("objects_removed_age_seconds",
           "The age of values when they left memory. If evicted values are young, the node has "
           "too little memory.",
           labels=("reason",), histogram=True),
        _M("allocations", "Values that are allocated but not yet committed."),
        _M("pins", "Pins that clients have set with `pin`, counted for each value and client."),
        _M("hard_pinned_bytes", "Memory taken by hard-pinned values, which are never evicted."),
        _M("hard_pin_quota_bytes",
           "The hard-pinned memory at which new hard pins are rejected, as set by "
           "`hard_pin_quota`."),
        _M("hard_pin_limit_bytes",
           "The memory that hard-pinned values may take through copies from other nodes."),
        _M("hard_pins_softened",
           "Values whose hard pin is soft until the node has room for it. They can be evicted."),
        _M("hard_pins_softened_total",
           "Hard pins that became soft, and pins from `pin` that were dropped, for lack of room."),
        _M("hard_pins_evicted_total", "Values that were evicted while their hard pin was soft."),
        _M("corrupt_arrivals_total", "Values that did not match their checksum when they arrived."),
        _M("scrubs_total",
           "Scrubs that this node has started. A scrub verifies the checksums of all values."),
        _M("scrub_checked_bytes", "Bytes that the latest scrub has verified so far."),
    ],
    "Memory": [
        _M("memory_bytes",
           "The node's memory for values, divided into `values`, `reservations`, `retiring`, "
           "`free`, `missing` and `other`. The parts add up to `memory_limit_bytes`.",
           labels=("use",)),
        _M("memory_limit_bytes", "The memory for values that the node is configured to have."),
        _M("memory_missing_bytes",
           "The part of `memory_limit_bytes` that the node cannot allocate, because /dev/shm or "
           "its cgroup is too small."),
        _M("memory_reserved_bytes", "The memory that the node has allocated from /dev/shm so far."),
        _M("memory_used_bytes", "The part of the memory for values that is in use."),
        _M("memory_free_bytes", "The part of the memory for values that is free."),
        _M("memory_largest_free_bytes", "The size of the largest contiguous free extent."),
        _M("memory_fragmentation_ratio",
           "The fraction of free memory outside the largest contiguous free extent."),
        _M("memory_retiring_bytes", "Memory of removed values that cannot be reused yet."),
        _M("memory_rooms_bytes",
           "Memory that clients on this host have reserved for their next puts."),
        _M("memory_batch_bytes",
           "Memory taken by the values of offline jobs, which are clients with `batch` set."),
        _M("memory_dormant_values",
           "Values that were kept in memory across a warm restart, and are not served until the "
           "node holds their bucket again."),
        _M("memory_dormant_bytes",
           "Bytes of the values that were kept in memory across a warm restart, and are not "
           "served yet."),
        _M("memory_recovered_total",
           "Values kept in memory across a warm restart that are served again."),
        _M("memory_outdated_total",
           "Values kept in memory across a warm restart that were dropped, because their keys may "
           "have changed."),
        _M("memory_not_kept",
           "1 if a warm restart failed to preserve the values in the node's memory. `p2pkv "
           "status` shows the reason."),
        _M("memory_file_removed", "1 if the node's file has been removed from `/dev/shm`."),
        _M("memory_stranded_bytes",
           "Kept memory on this host that no node uses: this node ran as another user before, or "
           "a stopped node has not restarted within an hour. `p2pkv memory --free` frees it."),
        _M("memory_lent_bytes",
           "Memory that stays unused, because clients of the node's earlier processes may still "
           "access it."),
        _M("metadata_bytes", "Memory taken by keys and their index."),
        _M("metadata_limit_bytes", "The maximum memory that keys and their index may take."),
    ],
    "The shared-memory index": [
        _M("index_slots", "Entries that the index can hold at its current size."),
        _M("index_objects", "Values that clients on this host can find in the index."),
        _M("index_hits_total", "Keys that clients found in the index, in gets and lookups."),
        _M("index_misses_total",
           "Keys that clients did not find in the index, in gets and lookups."),
        _M("index_torn_total",
           "Reads from shared memory that a client discarded because the value changed while it "
           "was being copied."),
    ],
    "Buckets": [
        _M("replication_factor",
           "The number of copies of each value that the cluster is set to keep."),
        _M("buckets_owned", "Buckets of which this node is the primary."),
        _M("buckets_backed_up", "Buckets of which this node is an in-sync backup."),
        _M("buckets_served", "Buckets whose requests this node serves now."),
        _M("buckets_waiting",
           "Buckets of which this node is the primary, but which it cannot serve yet."),
        _M("buckets_lacking_copies",
           "Under-replicated buckets, which this node serves with fewer copies than "
           "`replication_factor`. A backup that lacks hard-pinned values is no copy."),
        _M("buckets_lacking_pins",
           "Buckets that are under-replicated only because a backup lacks hard-pinned values, or "
           "has softened their pins."),
        _M("buckets_copying", "Buckets that this node is copying to other nodes now."),
        _M("buckets_learning", "Buckets that other nodes are copying to this node now."),
        _M("buckets_copied_total", "Buckets that this node has finished copying to another node."),
        _M("buckets_copied_bytes_total",
           "Value bytes that this node has sent while copying buckets."),
        _M("buckets_copy_failures_total", "Attempts to copy a bucket to another node that failed."),
        _M("buckets_promoted_total", "Buckets for which this node was promoted to primary."),
        _M("buckets_taken_away_total", "Buckets that this node lost without handing them over."),
        _M("buckets_moved_total",
           "Planned changes of a bucket's primary that this node has seen in the whole cluster. "
           "Do not sum over the nodes."),
        _M("buckets_reset_total",
           "Bucket resets (to empty) that this node has seen in the whole cluster. Do not sum "
           "over the nodes."),
        _M("values_left_behind_total",
           "Values that the receiving node could not accept when this node copied a bucket to it."),
        _M("draining", "1 from the start of a drain until it is undone."),
        _M("drain_values_left_behind",
           "Values that the current drain could not hand over to other nodes."),
        _M("drain_unread_blocks_evicted",
           "Engines' unread blocks for which the current drain found no free memory."),
    ],
    "Replication": [
        _M("operations_replicated_total", "Writes that this node has sent to backups."),
        _M("batches_replicated_total", "Batches of writes that this node has sent to backups."),
        _M("batches_lost_total", "Batches of writes that did not reach their backup."),
        _M("replicated_bytes_total", "Value bytes that this node has sent to backups."),
        _M("replicated_by_rdma_bytes_total",
           "Value bytes that this node has pulled by RDMA: as a backup, in copies of buckets, and "
           "for hot copies."),
        _M("replicated_by_tcp_bytes_total",
           "Value bytes that this node has received by TCP: as a backup, in copies of buckets, and "
           "for hot copies."),
        _M("backups_pulling_by_rdma",
           "Nodes that fetch this node's writes by RDMA instead of TCP."),
        _M("values_staged", "Large values that are held outside the replication log now."),
        _M("staged_bytes_total", "Bytes of large values that arrived outside the replication log."),
        _M("copies_dropped_total",
           "Values that this node, as a backup, had no memory for, evicted or found corrupt."),
        _M("copies_missing", "Values of this primary that a backup is known to lack."),
        _M("copies_found_missing",
           "Values of this primary that a backup lacked when their bucket was last compared."),
        _M("copies_on_disk_missing",
           "Values on this primary's disk that a backup lacks, estimated from samples."),
        _M("copies_on_disk_repaired_total",
           "Values that this node lacked as a backup, and has got from the primary's disk."),
        _M("copies_in_use_missing",
           "Values that were read in the last minute, and that a backup lacks and cannot accept. "
           "A failover would turn them into misses."),
        _M("copies_uses_told_total",
           "Accesses to values that this primary has reported to its backups, so that they keep "
           "those values too."),
        _M("copies_compared_total", "Comparisons of a bucket with its backups (anti-entropy)."),
        _M("copies_differing_total",
           "Comparisons that found a difference. Comparisons that involve a disk tier are not "
           "counted."),
        _M("copies_stale_total",
           "Values of which a backup held a different write than the primary."),
        _M("copies_extra_total",
           "Values that a backup held and the primary lacked, without a known cause."),
        _M("copies_resent_total",
           "Values that this primary has sent to its backups again to repair them."),
        _M("copies_resent_bytes_total",
           "Bytes that this primary has sent to its backups again to repair them."),
        _M("copies_restored_total", "Values that this primary has fetched back from a backup."),
    ],
    "Load": [
        _M("load_ratio",
           "How busy the node was in the last seconds, from 0 to 1: the utilisation of its "
           "network or of its threads, whichever is higher."),
        _M("load_mean_ratio", "The mean of `load_ratio` over several rounds of `balance_every_s`."),
        _M("load_unreported",
           "1 if etcd rejects this node's load reports, so that its load is not balanced."),
        _M("buckets_balanced_total",
           "Bucket moves that this node, as the planner, has ordered for load balancing."),
        _M("hot_keys",
           "Keys of this primary that are read so often that they have hot copies on other "
           "nodes."),
        _M("hot_recalled_total",
           "Hot copies that this primary has invalidated because their key was written."),
        _M("hot_copies", "Hot copies that this node holds for other nodes."),
        _M("hot_copies_bytes", "Memory taken by the hot copies that this node holds."),
        _M("hot_fetched_bytes_total",
           "Bytes that this node has fetched from primaries to create hot copies."),
        _M("hot_reads_total", "Reads that this node has served from hot copies."),
    ],
    "etcd and failure detection": [
        _M("etcd_contact_age_seconds",
           "Time since etcd last confirmed this node's session, or -1 if it never has."),
        _M("etcd_lost_seconds_total",
           "Time that the node has spent without etcd. The first `peer_contact_s` of each outage "
           "are not counted."),
        _M("fenced",
           "1 if the node is fenced, because it has lost etcd and may have been replaced. It then "
           "serves only write-once values, and buckets whose backups still grant it leases."),
        _M("fences_total", "Times that the node became fenced."),
        _M("fenced_seconds_total", "Time that the node has spent fenced."),
        _M("heartbeats_sent_total",
           "Heartbeats by which this node has reported its contact with etcd to other nodes."),
        _M("members",
           "Nodes as this node's failure detector sees them: `suspected`, `dead` or `left`. The "
           "state `seen` counts all nodes that are alive or suspected, including this one.",
           labels=("state",)),
        _M("nodes_restarting",
           "Nodes that have stopped with `on_stop = keep`, and for which the cluster is still "
           "waiting."),
        _M("gossip_awareness",
           "The failure detector's local health score (Lifeguard). It is 0 on a healthy node; a "
           "higher value lengthens the node's probe timeouts."),
        _M("gossip_away_total",
           "Times that this node noticed that its own process had been paused."),
        _M("gossip_refuted_total", "Times that this node refuted a suspicion that it had died."),
        _M("gossip_sent_total", "Gossip messages that this node has sent."),
        _M("gossip_dropped_total",
           "Gossip messages that were dropped because the peer was gone or did not read them."),
        _M("gossip_refused_total",
           "Gossip messages that this node rejected because they were malformed, of an unknown "
           "kind, or from another cluster."),
    ],
    "Connections": [
        _M("sessions", "Sessions that clients and other nodes have open with this node."),
        _M("sessions_reaped_total",
           "Sessions that the node closed because their client was unresponsive."),
        _M("data_connections", "Data connections that are open."),
        _M("data_connections_unencrypted", "Open TCP data connections that do not use TLS."),
        _M("encryption", "1 if the node accepts TLS, and 2 if it requires it. 0 with "
           "`encrypt = false`, without a key, or on a host without TLS 1.3."),
        _M("data_connections_dropped_total",
           "Data connections that the node closed because they sent malformed data, stalled, or "
           "exceeded the connection limit."),
        _M("hidden_from_clients",
           "1 if the node gives up its buckets because clients cannot connect to it. Check the "
           "firewall and `advertise`."),
        _M("read_connections", "Open data connections that have been used for a get or a lookup."),
        _M("read_connections_dropped_total",
           "Dropped data connections that had been used for a get or a lookup."),
        _M("read_requests_total",
           "Gets and lookups that the native threads (`read_threads`) have handled."),
        _M("read_values_total", "Values that the native threads have sent for gets."),
        _M("read_value_bytes_total",
           "Value bytes that the native threads have sent, or located for a read by UCX."),
        _M("read_flags_total", "Keys that the native threads have found for lookups."),
        _M("read_misses_total", "Keys that the native threads did not find."),
        _M("read_asks_total",
           "Reads that the native threads passed on to the node's Python event loop."),
    ],
    "RDMA (UCX)": [
        _M("ucx_clients", "Sessions of clients and other nodes that were given access by UCX."),
        _M("ucx_workers",
           "UCX workers that serve clients. There is more than one only on Soft-RoCE and other "
           "emulated NICs."),
        _M("ucx_workers_replaced_total",
           "UCX workers that were replaced, to free the queue pairs of disconnected clients."),
        _M("rdma_unavailable",
           "1 if the node serves without RDMA, although its host has an RDMA device and UCX, and "
           "its settings allow RDMA. The node's log says why."),
        _M("rdma_routes_up", "Other nodes whose memory this node's process can read by RDMA."),
        _M("rdma_routes_down",
           "Other nodes that offer RDMA, but are reached by TCP until a probe succeeds."),
        _M("rdma_fallbacks_total",
           "Times that this node's process fell back from RDMA to TCP for another node."),
        _M("rdma_direct_bytes_total",
           "Bytes that this node's process transferred by RDMA without a staging buffer, such as "
           "copies that it read from other nodes."),
        _M("rdma_copied_bytes_total",
           "Bytes that this node's process moved by RDMA through a staging buffer, because their "
           "memory was not registered."),
        _M("ucx_values_held_total",
           "Values whose address the node has given to a client for a read by UCX."),
        _M("ucx_values_allocated_total",
           "Values that the node has allocated for a client to write by UCX."),
        _M("ucx_quarantine_bytes",
           "Memory that is kept unused because a late RDMA write of a lost client may still "
           "reach it."),
        _M("ucx_quarantine_unproven_bytes",
           "Memory that stays unused until the node restarts, because a client vanished during an "
           "RDMA write to it."),
    ],
    "The disk tier": [
        _M("disk_errno",
           "The error number that disabled the disk tier, or 0 while the tier works."),
        _M("disk_limit_bytes",
           "The maximum disk space that the tier may take, as set by `disk_limit`."),
        _M("disk_full",
           "1 if a drive is out of space, so that the tier holds less than its limit."),
        _M("disk_uring", "1 if the disk tier reads through io_uring."),
        _M("disk_blocks", "Values on disk, including those that the node holds as a backup."),
        _M("disk_value_bytes", "Bytes of the values on disk."),
        _M("disk_dormant_blocks",
           "Values on disk that cannot be read because this node does not hold their bucket now."),
        _M("disk_index_bytes", "Memory taken by the disk tier's index."),
        _M("disk_writes_waiting", "Values that are waiting to be written to disk."),
        _M("disk_behind",
           "1 while the disk has a write backlog, and therefore admits selected whole prompts "
           "instead of every block."),
        _M("disk_over_budget",
           "1 if writes are waiting because the budget of `disk_writes_per_day` is used up."),
        _M("disk_written_total", "Values that were written to disk."),
        _M("disk_written_bytes_total", "Bytes that were written to disk."),
        _M("disk_skipped_total", "Values that left memory before they could be written to disk."),
        _M("disk_too_large_total",
           "Values that were not written to disk because they are larger than a segment."),
        _M("disk_syncs_total", "Times that the disk tier was flushed to its drives."),
        _M("disk_read_queue_bytes", "Bytes of the disk reads that have not finished yet."),
        _M("disk_reads_total",
           "Reads that were sent to the drives. Adjacent values are coalesced into one read."),
        _M("disk_read_bytes_total", "Bytes that were read from the drives."),
        _M("disk_loaded_total", "Values that were loaded from disk into memory."),
        _M("disk_loaded_bytes_total", "Bytes that were loaded from disk into memory."),
        _M("disk_recomputed_total", "Values on disk that an engine has saved to memory again."),
        _M("disk_recomputed_bytes_total", "Bytes of those values."),
        _M("disk_joined_total",
           "Loads that needed no read, because another request was already loading the same "
           "value."),
        _M("disk_late_total",
           "Values on disk that were reported as misses because they could not be loaded in "
           "time."),
        _M("disk_evicted_total", "Values that were evicted from disk to free space."),
        _M("disk_voided_total",
           "Values on disk that were invalidated, because their key was changed, their bucket was "
           "dropped, or their tenant exceeded its maximum."),
        _M("disk_corrupt_total", "Values on disk that did not match their checksum."),
        _M("disk_recovered_total", "Values on disk that were found valid after a restart."),
        _M("disk_outdated_total",
           "Values found on disk that were dropped, because their keys may have changed while the "
           "node did not hold their bucket."),
        _M("disk_dirty_buckets_dropped_total",
           "Buckets that dropped values on disk because the host went down before a change "
           "was flushed."),
    ],
    "Tenants": [
        _M("tenant_hits_total",
           "Keys that the tenant's gets found. Reads through the shared-memory index are not "
           "counted by tenant.",
           labels=("tenant",)),
        _M("tenant_misses_total", "Keys that the tenant's gets did not find.", labels=("tenant",)),
        _M("tenant_evictions_total",
           "Values of the tenant that were evicted from memory.", labels=("tenant",)),
        _M("tenant_evicted_bytes_total",
           "Bytes of the tenant's values that were evicted from memory.",
           labels=("tenant",)),
        _M("tenant_overflow_bytes_total",
           "Bytes of the tenant's blocks that engines on other hosts have saved here.",
           labels=("tenant",)),
        _M("tenant_redundant_overflow_bytes_total",
           "Bytes of blocks from other hosts that were evicted because their engine had them.",
           labels=("tenant",)),
        _M("tenant_refusals_total",
           "Values and requests of the tenant that the node rejected. A value is rejected for "
           "lack of `memory` in the tenant's share, or for its `quota` of hard pins. The reasons "
           "`connections` and `held_memory` are resource limits. Any other reason stands for a "
           "request that the tenant's key does not allow.",
           labels=("tenant", "reason")),
        _M("tenant_memory_bytes",
           "Memory that counts against the tenant's shares.", labels=("tenant",)),
        _M("tenant_memory_min_bytes", "The tenant's guaranteed memory.", labels=("tenant",)),
        _M("tenant_memory_max_bytes",
           "The maximum memory that the tenant may use.", labels=("tenant",)),
        _M("tenant_metadata_bytes",
           "Metadata that counts against the tenant's shares.", labels=("tenant",)),
        _M("tenant_metadata_min_bytes", "The tenant's guaranteed metadata.", labels=("tenant",)),
        _M("tenant_metadata_max_bytes",
           "The maximum metadata that the tenant may use.", labels=("tenant",)),
        _M("tenant_hard_pinned_bytes",
           "Memory taken by the tenant's hard-pinned values.", labels=("tenant",)),
        _M("tenant_disk_bytes",
           "Disk space that counts against the tenant's shares, on a node with a disk tier.",
           labels=("tenant",)),
    ],
}
"""The metrics by topic, in the order in which the manual lists them."""
# fmt: on

METRICS = {metric.name: metric for topic in TOPICS.values() for metric in topic} | {
    series.metric: _M(
        series.metric,
        f"The sum of `vllm:p2pkv_{series.counter}_total` that engines have reported to this node.",
        labels=("tenant", "model", *series.labels),
    )
    for series in SERIES.values()
}
