"""Keeps the module paths and names of earlier releases importable.

An old name is resolved only when a program uses it. Type checkers do not see the old names, so
p2pkv itself cannot use them.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

RENAMED = {
    # Modules: the old path below p2pkv, and the new name of its last component.
    "adapters.cache._disk_prefetcher": "disk_prefetcher",
    "adapters.cache.pace": "cost_model",
    "adapters.gpu_checks.connector_ways": "connector_paths",
    "adapters.nodes.health": "circuit_breaker",
    "adapters.notices": "failure_log",
    "adapters.placement.finding": "lookup",
    "adapters.placement.offers": "disk_admission",
    "adapters.sglang.ageing": "eviction_order",
    "adapters.sglang.late_saves": "write_backs",
    "adapters.sglang.offers": "disk_admission",
    "adapters.vllm.identity.distrust": "taint",
    "adapters.vllm.scheduler.ageing": "eviction_order",
    "adapters.vllm.scheduler.answers": "output_saving",
    "adapters.vllm.scheduler.late_saves": "write_back_selection",
    "adapters.vllm.scheduler.offers": "disk_admission",
    "adapters.vllm.worker._sparse_attention": "sparse_attention",
    "chores": "background",
    "chores.keying": "key_reload",
    "chores.used_values": "recency_sync",
    "drivers._removals": "delete_queue",
    "drivers.direct": "fast_path",
    "drivers.surplus": "idle_connections",
    "host._thread_jobs": "thread_jobs",
    "lifecycle._dead_neighbours": "dead_neighbours",
    "lifecycle.disk_witness": "disk_failures",
    "lifecycle.farewell": "final_shutdown",
    "lifecycle.following": "etcd_switchover",
    "lifecycle.keeping": "warm_restart",
    "lifecycle.late_return": "late_rejoin",
    "lifecycle.noting": "metadata_backup",
    "lifecycle.program_end": "exit_hooks",
    "lifecycle.receipts": "rollback_detection",
    "lifecycle.returning": "startup_recovery",
    "membership.rhythm": "timer_coalescing",
    "monitoring._vllm_counters": "vllm_counters",
    "operations.obstacles": "oom_causes",
    "operations.prompts": "disk_admission",
    "placement._weights": "weights",
    "placement.census": "bucket_index",
    "placement.detours": "partition_avoidance",
    "placement.noted_records": "local_metadata",
    "placement.write_back": "metadata_restore",
    "protocol._vllm_usage": "vllm_usage",
    "protocol.tenant_figures": "tenant_metrics",
    "replicas.learning": "snapshot_receiver",
    "server.answers": "responses",
    "server.holdings": "held_memory_quota",
    "server.linger": "busy_poll",
    "server.obstacles": "oom_causes",
    "store.lent_memory": "stale_mappings",
    "store.prompts": "disk_admission",
    "tensors._page_tables": "page_tables",
    "transport.lasting_mapping": "persistent_mapping",
    # Top-level names. Their module calls keep_old_names, unless it was renamed too.
    "Absence": "NodeFailure",
    "Absences": "FailingNodes",
    "Against": "EtcdFailureCause",
    "Allocating": "AllocationHandlers",
    "Answer": "RequestResult",
    "AnswerHistory": "OutputHistory",
    "Begun": "PartialResult",
    "BlockAgeing": "EvictionOrder",
    "Bond": "QuorumPromise",
    "Census": "BucketIndex",
    "Departure": "ExitHook",
    "Detours": "PartitionAvoidance",
    "Direct": "FastPath",
    "DiskWitness": "DiskFailureRecorder",
    "DistrustedBlocks": "TaintedBlocks",
    "EtcdTrouble": "EtcdDiagnosis",
    "Farewell": "FinalShutdown",
    "Following": "EtcdSwitchover",
    "Holdings": "HeldMemoryQuota",
    "HoldsTooMuch": "HeldMemoryExceeded",
    "Keeping": "WarmRestart",
    "Keyed": "BatchOperation",
    "LastingMapping": "PersistentMapping",
    "LateReturn": "LateRejoin",
    "LateSaver": "PageWriteBacks",
    "LateSaves": "WriteBackSelector",
    "Learning": "SnapshotReceiver",
    "LentMemory": "StaleMappings",
    "Lessor": "ViewConnection",
    "Linger": "BusyPoller",
    "LoadsUnderWay": "InFlightLoads",
    "NodeAnswer": "NodeResponse",
    "NodeHealth": "CircuitBreakers",
    "NotedRecords": "LocalMetadata",
    "Notices": "FailureLog",
    "Noting": "MetadataBackup",
    "Obstacle": "OomCause",
    "Obstacles": "OomCauses",
    "OfferSender": "DiskAdmissionSender",
    "Offers": "RequestDiskAdmission",
    "Pace": "CostModel",
    "PageAgeing": "PageEvictionOrder",
    "Prompts": "DiskAdmission",
    "Published": "LocalIndexes",
    "Question": "LookupQuery",
    "RankOffers": "RankDiskAdmission",
    "Receipts": "RollbackDetector",
    "Receiving": "ReplicatedWriteReceiver",
    "Returning": "StartupRecovery",
    "Rhythm": "TimerCoalescer",
    "Saving": "InFlightSaves",
    "Sharing": "SharedExtents",
    "Standing": "AdmissionClass",
    "StepPace": "StepThrottle",
    "Tell": "Notify",
    "Testimony": "DiskTrustRecords",
    "Tracked": "RequestState",
    "UsedValues": "RecencySync",
    "Usual": "LatencyEstimate",
    "Waiting": "QueuedRequest",
    "Whereabouts": "BlockLocations",
    "Who": "RequiredPermission",
    "WriteBack": "MetadataRestore",
    "Writing": "WriteHandlers",
    "ANSWER_BLOCKS": "OUTPUT_BLOCKS",
    "ANSWER_S": "RESPONSE_S",
    "ANSWER_TIMEOUT_NS": "RESPONSE_TIMEOUT_NS",
    "ANSWER_TOKENS": "OUTPUT_TOKENS",
    "CHORES_GRID_S": "BACKGROUND_GRID_S",
    "CHORES_STRETCH": "BACKGROUND_STRETCH",
    "LATE_ANSWER_NS": "LATE_RESPONSE_NS",
    "UNDER_WAY_NS": "IN_FLIGHT_NS",
    "aside": "run_in_background",
    "for_answers": "for_responses",
    # Attributes, under the new name of their class. Its module calls keep_old_names.
    "AntiEntropy.tell_dropped": "report_dropped",
    "Arena.tell_taken": "publish_taken",
    "AsyncDriver.heard_ns": "last_seen_ns",
    "BatchOrder.under_way": "in_flight",
    "BlockNames.builds_on_distrusted": "builds_on_tainted",
    "BlockNames.distrust": "taint",
    "BusyLoad.answer_tokens": "output_tokens",
    "CircuitBreakers.away": "unavailable",
    "ClientConnection.next_answer": "next_response",
    "Copier.under_way": "in_flight",
    "DataConnection.heard_ns": "last_seen_ns",
    "DataConnection.in_mid_answer": "in_mid_response",
    "DataConnection.tell": "notify",
    "DataConnection.under_way": "in_flight",
    "DiskBoard.tell_failed": "report_failed",
    "DiskBoard.tell_nothing_left": "report_nothing_left",
    "DiskBoard.testimony": "trust_records",
    "FailureLog.tell": "report",
    "FailureLog.tell_declined": "report_declined",
    "FailureLog.tell_dropped": "report_dropped",
    "FailureLog.tell_loads": "report_loads",
    "FailureLog.tell_nonfinite": "report_nonfinite",
    "FailureLog.tell_outcomes": "report_outcomes",
    "GpuReport.tell": "show",
    "InFlightLoads.tokens_under_way": "tokens_in_flight",
    "Metrics.keeping": "warm_restart",
    "Metrics.used_values": "recency_sync",
    "NodeParts.rhythm": "timer_coalescer",
    "NodeState.AWAY": "UNAVAILABLE",
    "Planner.census": "bucket_index",
    "Planner.detours": "avoidance",
    "ReadLeases.heard_ns": "last_seen_ns",
    "Replica.rivals": "candidates",
    "Replicas.has_rivals": "has_backups",
    "ReplyState.UNDER_WAY": "IN_FLIGHT",
    "RequestLookup.is_under_way": "is_in_flight",
    "RequestLookups.under_way": "in_flight",
    "RequestState.saves_answer": "saves_output",
    "Resources.keeping": "warm_restart",
    "RollbackDetector.distrust_uncovered": "taint_uncovered",
    "Router.absences": "failing_nodes",
    "Router.revision_heard": "revision_seen",
    "ServerCore.tell_revision": "publish_revision",
    "Sessions.holdings": "held_memory",
    "Shortage.tell": "report",
    "SnapshotReceiver.under_way": "in_flight",
    "TimerCoalescer.for_chores": "for_background",
    "TimerCoalescer.pause_chore": "pause_background",
    "ZmqLink.heard_ns": "last_seen_ns",
}


_ATTRIBUTES = [
    (*old.split("."), new) for old, new in RENAMED.items() if old[0].isupper() and "." in old
]


class _OldAttribute:
    """Forwards to the new name. A ``__getattr__`` would slow down all attributes of the class."""

    def __init__(self, new: str) -> None:
        self._new = new

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._new)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._new, value)


def keep_old_names(module_name: str) -> None:
    """Makes a module respond to the old names of its members, and of their attributes."""
    members = vars(sys.modules[module_name])

    def get(name: str) -> Any:
        if RENAMED.get(name) not in members:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        return members[RENAMED[name]]

    members["__getattr__"] = get
    if exported := members.get("__all__"):
        exported += [old for old, new in RENAMED.items() if new in exported and "." not in old]
    for owner, old, new in _ATTRIBUTES:
        if owner in members and members[owner].__module__ == module_name:
            setattr(members[owner], old, _OldAttribute(new))


def _new_path(path: str) -> str:
    package, _, name = path.rpartition(".")
    if not package:
        return name
    return f"{_new_path(package)}.{RENAMED.get(path.removeprefix('p2pkv.'), name)}"


class OldPaths:
    """The last finder of ``sys.meta_path``, and the loader of what it finds."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if not name.startswith("p2pkv.") or _new_path(name) == name:
            return None
        from importlib.util import find_spec  # `import p2pkv` does not need it otherwise.

        if (new := find_spec(_new_path(name))) is None:
            return None
        is_package = new.submodule_search_locations is not None
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        # An old package stays empty. With the new one's __path__, its modules would load twice.
        if not hasattr(module, "__path__"):
            new = sys.modules[module.__name__] = import_module(_new_path(module.__name__))
            keep_old_names(new.__name__)
