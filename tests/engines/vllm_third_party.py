"""What Mooncake's and LMCache's connectors need to run in vLLM on a CPU."""

import importlib

import torch
from vllm.v1.worker.cpu_worker import CPUWorker

from p2pkv.testing.vllm_cpu import stand_in_for_cuda_events


class MooncakeWorker(CPUWorker):
    def init_device(self):
        super().init_device()
        stand_in_for_cuda_events()


class LMCacheWorker(MooncakeWorker):
    """LMCache inside an engine has no copies for a CPU's cache, so it gets ``BlockCopies``."""

    def __init__(self, *arguments, **keywords):
        from p2pkv.adapters.lmcache.versions import in_process

        package = importlib.import_module(in_process("gpu_connector", "__name__"))
        package.CreateGPUConnector = lambda *_, **__: BlockCopies()
        super().__init__(*arguments, **keywords)


class BlockCopies:
    """Copies whole blocks, whatever their layout, between vLLM's cache and LMCache's chunks."""

    def batched_from_gpu(self, objects, starts, ends, **arguments):
        from lmcache.v1.memory_management import MemoryFormat

        for each, start, end in zip(objects, starts, ends, strict=True):
            pages = torch.stack(_pages(start, end, **arguments))
            each.tensor.copy_(pages.view(each.tensor.shape))
            each.metadata.fmt = MemoryFormat.KV_2LTD

    def batched_to_gpu(self, objects, starts, ends, **arguments):
        for each, start, end in zip(objects, starts, ends, strict=True):
            pages = _pages(start, end, **arguments)
            for page, data in zip(pages, each.tensor.view(len(pages), -1), strict=True):
                page.copy_(data.view(page.shape))

    def initialize_kvcaches_ptr(self, **_):
        pass


def _pages(start, end, kvcaches, slot_mapping, **_):
    from vllm_forks import BLOCK

    blocks = (slot_mapping[start:end:BLOCK] // BLOCK).tolist()
    return [layer[block] for layer in kvcaches for block in blocks]
