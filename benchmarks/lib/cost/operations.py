"""Divides the GIL time among p2pkv's operations, and counts the calls of their functions."""

from __future__ import annotations

import importlib
import inspect
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from lib.cost.report import OPERATION_CALLS, OPERATION_NS

PACKAGE = "p2pkv.adapters"
OPERATIONS = {
    "lookup: decide, wait, renew": [
        "vllm.connector:P2PKVConnector.get_num_new_matched_tokens",
        "vllm.connector:P2PKVConnector._begin_lookup",
        "vllm.scheduler.hits.waiting:WaitingRequests.end_step",
    ],
    "lookup: shared index": ["blocks.lookups:Lookups._look_up_locally"],
    "lookup: cluster search": [
        "blocks.lookups:Lookups._search",
        "placement.placer:Placer._refresh",
    ],
    "admit": [
        "vllm.connector:P2PKVConnector.update_state_after_alloc",
        "vllm.connector:P2PKVConnector.on_new_request",
    ],
    "policy (reuse distances)": [
        "exclusive.policy:Policy.admitted",
        "exclusive.policy:Policy.finished",
    ],
    "load": [
        "worker.loads:Loader._run",
        "worker.loads:Loader.start",
        "vllm.scheduler.hits.hits:StoreHits._load",
    ],
    "first save: plan": ["vllm.scheduler.saves.planning:SavePlanner._save"],
    "save or write-back: put": [
        "worker.saves:Saver._run",
        "worker.saves:Saver._save",
        "worker.saves:Saver.start",
    ],
    "directory entry": [
        "placement.placer:Placer._publish",
        "placement.entry_writer:EntryWriter._write",
    ],
    "touch": [
        "placement.toucher:Toucher._send_waiting",
        "vllm.scheduler.exclusive.caching:ExclusiveCaching._begin",
        "worker.touching:SaveToucher.after_puts",
        "worker.touching:SaveToucher.mark_redundant",
    ],
    "write-back: select": [
        "vllm.scheduler.exclusive.write_backs:WriteBacks.step",
        "vllm.scheduler.exclusive.write_backs:WriteBacks.must_wait",
        "vllm.scheduler.exclusive.swaps:Swaps.allocating",
        "vllm.scheduler.exclusive.swaps:Swaps.start",
        "vllm.scheduler.exclusive.candidates:Candidates.add",
        "vllm.scheduler.exclusive.selection:WriteBackSelector.add",
        "vllm.scheduler.exclusive.selection:WriteBackSelector.give_back",
    ],
    "finish": ["vllm.connector:P2PKVConnector.request_finished_all_groups"],
    "step: plan, results": [
        "vllm.connector:P2PKVConnector.build_connector_meta",
        "vllm.connector:P2PKVConnector.update_connector_output",
    ],
    "sources and reasons": [
        "vllm.scheduler.hits.accounting:HitAccounting.scheduled",
        "vllm.scheduler.saves.saves:BlockSaves._note_computed",
        "worker.worker:ConnectorWorker._path",
    ],
    "report": [
        "vllm.connector:P2PKVConnector.get_kv_connector_stats",
        "cache.usage:Reporter._report",
    ],
    "poll nodes": ["nodes.survey:NodeSurvey.ask"],
}
"""The methods of each operation, below ``PACKAGE``."""


def parts_of(method: str) -> tuple[str, str, str]:
    """Returns the module, the class and the name of an entry of ``OPERATIONS``."""
    module, _, rest = method.partition(":")
    owner, _, name = rest.partition(".")
    return module, owner, name


class _Nested(threading.local):
    ns = 0
    """The time of the timed methods that the current one has called."""


def time_operations(
    counts: Counter[str],
    held_ns: Callable[[], int],
    operations: Mapping[str, Sequence[str]] = OPERATIONS,
    package: str = PACKAGE,
) -> None:
    """Wraps the methods, and skips those that this release of p2pkv lacks.

    A method's time does not include that of other listed methods which it calls.
    """
    nested = _Nested()

    def timed(call: Callable[..., Any], of_time: str, of_calls: str) -> Callable[..., Any]:
        def run(*arguments: Any, **keywords: Any) -> Any:
            outer_ns, nested.ns, began_ns = nested.ns, 0, held_ns()
            try:
                return call(*arguments, **keywords)
            finally:
                spent_ns = held_ns() - began_ns
                counts[of_time] += spent_ns - nested.ns
                counts[of_calls] += 1
                nested.ns = outer_ns + spent_ns

        return run

    for operation, methods in operations.items():
        for module, owner, name in map(parts_of, methods):
            try:
                kind = getattr(importlib.import_module(f"{package}.{module}"), owner)
                call = inspect.getattr_static(kind, name)
            except (ModuleNotFoundError, AttributeError):
                continue
            if inspect.isfunction(call):
                keys = OPERATION_NS + operation, f"{OPERATION_CALLS}{owner}.{name}"
                setattr(kind, name, timed(call, *keys))
