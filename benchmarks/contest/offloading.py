"""Lets vLLM's own offloading to host memory run on a CPU. Only an engine imports this module.

What is stored, found and evicted is left to vLLM. Its copies need a GPU, and are plain ones here.
"""

from __future__ import annotations

from typing import Any

import torch
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec


class PlainCopies(OffloadingWorker):
    def __init__(self, caches: Any, chunks: int) -> None:
        self._pages = [
            t.tensor.view(torch.int8).view(-1, t.page_size_bytes) for t in caches.tensors
        ]
        self._kept = [pages.new_zeros(chunks, pages.shape[1]) for pages in self._pages]
        self._ended: list[Any] = []

    def submit_store(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        for pages, kept in zip(self._pages, self._kept, strict=True):
            kept[dst_spec.chunk_ids.tolist()] = pages[src_spec.block_ids.tolist()]
        self._ended.append(TransferResult(job_id, True))
        return True

    def submit_load(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        for pages, kept in zip(self._pages, self._kept, strict=True):
            pages[dst_spec.block_ids.tolist()] = kept[src_spec.chunk_ids.tolist()]
        self._ended.append(TransferResult(job_id, True))
        return True

    def get_finished(self) -> list[Any]:
        ended, self._ended = self._ended, []
        return ended

    def wait(self, job_ids: set[int]) -> None:
        """Every copy has ended when it is submitted."""


class PlainCopiesSpec(CPUOffloadingSpec):
    def get_worker(self, kv_caches: Any) -> OffloadingWorker:
        return PlainCopies(kv_caches, self.num_chunks)
