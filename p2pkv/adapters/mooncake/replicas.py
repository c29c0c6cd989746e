"""The Mooncake API's replica methods, which report where a value is stored.

They list one replica per value, the primary, even if it has backups. ``batch_replica_clear``
removes the whole value. Requests to copy or move a replica are rejected, because the cluster places
replicas itself.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.adapters.mooncake.codes import ErrorCode
from p2pkv.adapters.mooncake.tensors import MooncakeTensorCalls
from p2pkv.adapters.mooncake.types import (
    BufferDescriptor,
    MemoryDescriptor,
    QueryTaskResponse,
    ReplicaDescriptor,
)

Uuid = tuple[int, int]
NO_TASK: Uuid = (0, 0)


class ReplicaCalls(MooncakeTensorCalls):
    """Replica methods. The cluster places replicas itself, so copy and move tasks are rejected."""

    def get_replica_desc(self, key: str) -> list[ReplicaDescriptor]:
        """Returns the replicas of an object, or an empty list for a miss and for any failure."""
        return self.batch_get_replica_desc([key])[key]

    def batch_get_replica_desc(self, keys: Sequence[str]) -> dict[str, list[ReplicaDescriptor]]:
        """Returns the replicas of each key."""
        sizes = self._sizes("get_replica_desc", keys)
        result: dict[str, list[ReplicaDescriptor]] = {key: [] for key in keys}
        there = [
            (key, size) for key, size in zip(keys, sizes, strict=True) if isinstance(size, int)
        ]
        if there:
            names = [self._name(key) for key, _ in there]
            places = self._ready().client.locate(names)
            for (key, size), place in zip(there, places, strict=True):
                node = str(place.member.node) if place is not None else ""
                memory = MemoryDescriptor(BufferDescriptor(size, node))
                result[key] = [ReplicaDescriptor(memory)]
        return result

    def batch_replica_clear(self, keys: Sequence[str], segment_name: str = "") -> list[str]:
        """Removes objects, and returns the keys that were removed.

        With a ``segment_name``, only objects whose primary is that node are removed. Pass a node
        id, or ``get_hostname()`` for the nodes embedded in this store.
        """
        chosen = self._on_segment(keys, segment_name) if segment_name else [*dict.fromkeys(keys)]
        return [
            key for key, code in zip(chosen, self.batch_remove(chosen), strict=True) if code == 0
        ]

    def _on_segment(self, keys: Sequence[str], segment_name: str) -> list[str]:
        nodes = self._nodes_of(segment_name)
        places = {
            key: copies[0].get_memory_descriptor().buffer_descriptor.transport_endpoint
            for key, copies in self.batch_get_replica_desc(keys).items()
            if copies
        }
        chosen = [key for key, node in places.items() if node in nodes]
        if places and not chosen:
            text = (
                f"none of the keys is on {segment_name!r}; they are on "
                f"{sorted(set(places.values()))}"
            )
            self._notices.report("batch_replica_clear", "elsewhere", text)
        return chosen

    def _nodes_of(self, segment_name: str) -> set[str]:
        raise NotImplementedError

    def create_copy_task(self, key: str, targets: Sequence[str]) -> tuple[Uuid, int]:
        """Fails with -600, since the cluster places the copies itself."""
        return self._no_task("create_copy_task")

    def create_move_task(self, key: str, source: str, target: str) -> tuple[Uuid, int]:
        """Fails with -600, since the cluster places the copies itself."""
        return self._no_task("create_move_task")

    def query_task(self, task_id: Uuid) -> tuple[QueryTaskResponse | None, int]:
        """Returns -704, since there are no tasks."""
        return None, int(ErrorCode.OBJECT_NOT_FOUND)

    def _no_task(self, what: str) -> tuple[Uuid, int]:
        self._notices.report(
            what, "refused", "not supported, since the cluster places replicas automatically"
        )
        return NO_TASK, int(ErrorCode.INVALID_PARAMS)
