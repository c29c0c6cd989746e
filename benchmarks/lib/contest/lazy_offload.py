"""Lets vLLM's SimpleCPUOffloadConnector run on a CPU. Only an engine imports this module.

What is stored, found and evicted, and when, is left to vLLM. Its copies need CUDA's streams. Here
they are the plain copies of the module ``offloading``, with a thread for each direction.
"""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
from unittest import mock

import torch
from vllm.distributed.kv_transfer.kv_connector.v1 import simple_cpu_offload_connector
from vllm.v1.simple_kv_offload import worker

from .offloading import Pages, copy_pages


class CopyEvent:
    """Stands for the CUDA event that follows a copy. A copy that has failed raises its error."""

    def __init__(self, copy: Future[None]) -> None:
        self._copy = copy

    def query(self) -> bool:
        if is_done := self._copy.done():
            self._copy.result()
        return is_done

    def synchronize(self) -> None:
        self._copy.result()


class PlainCopyBackend:
    """Takes the place of vLLM's DmaCopyBackend."""

    def init(self, device: dict[str, Any], host: dict[str, Any], *streams: Any) -> None:
        self._device = [layer.unbind() for layer in device.values()]
        self._host = [host[name].unbind() for name in device]
        self._stores, self._loads = ThreadPoolExecutor(1), ThreadPoolExecutor(1)

    def launch_copy(
        self,
        sources: list[int],
        targets: list[int],
        is_store: bool,
        event_idx: int,
        events_list: list[tuple[int, CopyEvent]],
        wait_event: Any = None,
    ) -> None:
        """Ignores ``wait_event``, because a CPU has computed the step before vLLM calls this."""
        if is_store:
            thread, pages = self._stores, (_at(self._host, targets), _at(self._device, sources))
        else:
            thread, pages = self._loads, (_at(self._device, targets), _at(self._host, sources))
        events_list.append((event_idx, CopyEvent(thread.submit(copy_pages, *pages))))

    def shutdown(self) -> None:
        self._stores.shutdown()
        self._loads.shutdown()


def _at(layers: list[Pages], blocks: list[int]) -> Pages:
    return [layer[block] for layer in layers for block in blocks]


class NoStream:
    """Stands for a CUDA stream, and for the event that vLLM records on one after a step."""

    def __init__(self, priority: int = 0) -> None:
        """The threads of the copies have no priorities."""

    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, 0

    def record(self, stream: NoStream) -> None:
        """Nothing waits for this event."""


class PlainCopiesConnector(simple_cpu_offload_connector.SimpleCPUOffloadConnector):
    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        with (
            mock.patch.object(torch.cuda, "Stream", NoStream),
            mock.patch.object(worker, "DmaCopyBackend", PlainCopyBackend),
        ):
            super().register_kv_caches(kv_caches)
        # The worker records this event on the current stream before each store.
        self.worker_handler._store_compute_done = NoStream()
        torch.cuda.current_stream = NoStream
