"""Tracks in-flight loads, and coalesces requests that need the same blocks. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from p2pkv.adapters.blocks.layer_groups import LayerGroups, LayerKind
from p2pkv.adapters.vllm.scheduler.hits.record import HitRecord, RequestLoad
from p2pkv.adapters.vllm.scheduler.tracking import VllmRequest

SHARED_PART = 4
"""A request waits for another request's load if it needs at least 1/SHARED_PART of that load."""


class InFlightLoads:
    """Tracks each load until its request runs or restarts. An aborted request's load is tracked
    until the workers report it as finished.

    ``shared`` says that vLLM's prefix cache is on, which gives loaded blocks to other requests.
    """

    def __init__(self, layers: LayerGroups, *, shared: bool) -> None:
        self._layers = layers
        self._shared = shared
        self._loads: dict[str, RequestLoad] = {}
        self._by_first: dict[bytes, dict[str, RequestLoad]] = {}
        self._unreported: set[str] = set()
        self._aborted: set[str] = set()
        """These requests have finished, and vLLM keeps their blocks until their loads are
        reported."""

    def add(self, request: VllmRequest, start: int, end: int, *, is_swap: bool = False) -> None:
        """A swap takes its values out of the store, so no other load may read any of them."""
        name, first = request.request_id, self._hash_behind(request, start)
        shared_at = start // self._layers.hash_tokens if is_swap else self._shared_at(start, end)
        load = self._loads[name] = RequestLoad(request, start, end, first, shared_at)
        self._by_first.setdefault(load.first, {})[name] = load
        self._unreported.add(name)

    def _shared_at(self, start: int, end: int) -> int:
        """Returns the index of the hash that another request must share in order to wait for this
        load.

        With sliding windows or recurrent states, it is the load's last hash, since those are
        useless at other positions. Otherwise it is 1/SHARED_PART into the load, so that no request
        waits for a long load with which it shares only a system prompt.
        """
        is_full = all(group.kind is LayerKind.FULL for group in self._layers.groups)
        last = start + (end - start) // SHARED_PART if is_full else end - 1
        return last // self._layers.hash_tokens

    @property
    def tokens_in_flight(self) -> int:
        loads = map(self._loads.__getitem__, self._unreported)
        return sum(load.end - load.start for load in loads)

    def _hash_behind(self, request: VllmRequest, tokens: int) -> bytes:
        at = tokens // self._layers.hash_tokens
        # A streaming request may retract the hash.
        return b"".join(request.block_hashes[at : at + 1])

    def has_any_from(self, request: VllmRequest, start: int) -> bool:
        """Returns True if a load begins with the request's block after ``start`` tokens."""
        return self._hash_behind(request, start) in self._by_first

    def take(self, name: str) -> RequestLoad | None:
        """Forgets the load of a request, and returns it if there was one."""
        self._unreported.discard(name)
        self._aborted.discard(name)
        load = self._loads.pop(name, None)
        if load is not None:
            alike = self._by_first[load.first]
            del alike[name]
            if not alike:
                del self._by_first[load.first]
        return load

    def take_all(self) -> list[RequestLoad]:
        loads = list(self._loads.values())
        for name in list(self._loads):
            self.take(name)
        return loads

    def __bool__(self) -> bool:
        return bool(self._loads)

    def hold_up_all(self, requests: set[str]) -> bool:
        """Returns True if the engine is idle until a load finishes: a load is in flight, and all
        ``requests`` that vLLM has tried to schedule are waiting for their own loads."""
        return bool(self._unreported) and self._unreported.issuperset(requests)

    def reported(self, names: Iterable[str]) -> None:
        """Notes that all workers have finished the loads of these requests."""
        for name in names:
            self._unreported.discard(name)
            if name in self._aborted:
                self.take(name)

    def finished(self, name: str) -> None:
        """Notes that a request has finished."""
        if name in self._unreported:
            self._aborted.add(name)
        else:
            self.take(name)

    def should_wait(self, record: HitRecord, start: int, end: int) -> bool:
        """Returns True if the request should wait, because another request is already loading the
        first of the blocks that it needs.

        vLLM shares a loaded block only when the load has finished. A request waits for at most one
        load per position, since otherwise loads that fail would be tried one after the other.
        """
        if not (self._shared and self._loads):
            return False
        request, awaited = record.progress.request, record.awaited
        if awaited is not None and awaited.start == start:
            return self._is_running(awaited)
        for load in self._by_first.get(self._hash_behind(request, start), {}).values():
            place = slice(load.shared_at, load.shared_at + 1)
            is_shared = request.block_hashes[place] == load.request.block_hashes[place]
            is_usable = place.stop * self._layers.hash_tokens <= end
            if is_shared and is_usable and self._is_running(load):
                record.awaited = load
                return True
        return False

    def _is_running(self, load: RequestLoad) -> bool:
        name = load.request.request_id
        return self._loads.get(name) is load and name not in self._aborted
