"""Moves the connector of an engine onto the stand-in for a GPU. Runs in the engine's process.

It gets vLLM's extensible cache where that exists, in the default layout of GPUs, and is called by
the hooks of vLLM's runner for GPUs.
"""

import copy
import inspect
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

GRANULE = 4096


class VirtualMemory:
    """Stands for vLLM's calls that map physical allocations into a range of addresses."""

    def __init__(self, gpu):
        self._gpu, self.mapped = gpu, {}

    def reserve(self, size):
        return self._gpu.allocate(size, 0)

    def map(self, address, size, handle):
        self.mapped[address] = size

    def unmap(self, address, size):
        del self.mapped[address]

    def __getattr__(self, name):
        return lambda *_: 1


@contextmanager
def extensible_caches(shim, engine, config):
    """Gives the layers' tensors after the steps of vLLM's start: a warm-up, and the final size."""
    import torch
    from vllm.utils import extensible_tensor
    from vllm.v1.kv_cache_interface import KVCacheTensor
    from vllm.v1.kv_cache_layout import KVCacheLayout
    from vllm.v1.worker import extensible_kv_cache as extensible

    memory, layout, blocks = VirtualMemory(shim.gpu), KVCacheLayout.LBNHC, config.num_blocks
    (group,), config = config.kv_cache_groups, copy.copy(config)
    names, config.num_blocks = list(group.layer_names), 2 * blocks
    page = group.kv_cache_specs[names[0]].page_size_bytes
    stride = config.num_blocks * page
    config.kv_cache_tensors = [KVCacheTensor(len(names) * stride, names, stride, page)]
    with (
        mock.patch.object(extensible_tensor, "get_vmm_driver", return_value=memory),
        mock.patch.object(extensible_tensor, "granule_size", return_value=GRANULE),
        mock.patch.object(
            extensible_tensor, "uint8_tensor_from_ptr", lambda at, size, _: shim.tensor_at(at, size)
        ),
        mock.patch.object(
            torch.accelerator, "synchronize", side_effect=lambda *_: shim.gpu.drain()
        ),
    ):
        config = extensible.pad_kv_cache_segments(config, layout, GRANULE)
        cache = extensible.ExtensibleKVCache(config, shim.device, layout)
        cache.allocate(cache.size)
        cache.commit(blocks // 2)
        cache.commit(blocks, defragment=extensible.registers_kv_cache_memory(engine), shrink=True)
        config.num_blocks = blocks
        yield cache.committed_views(config, layout)


@contextmanager
def on_fake_gpu(llm, seed):
    """Gives the stand-in, vLLM's hooks, and the contents of each layer as an array."""
    import torch
    from fakecuda import FakeCuda
    from fakecuda.torch_shim import FakeTorchGpu
    from vllm.distributed.kv_transfer import get_kv_transfer_group
    from vllm.v1.worker.gpu.kv_connector import ActiveKVConnector
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    from p2pkv.adapters.vllm.worker import reserve
    from p2pkv.adapters.worker import registered_pages

    connector, engine = get_kv_transfer_group(), llm.llm_engine.vllm_config
    config = connector._kv_cache_config
    assert connector._worker.release_memory(60)
    with FakeTorchGpu(FakeCuda(seed=seed)).installed() as shim, ExitStack() as stack:
        # The tiny model's values take the way of a real one's.
        stack.enter_context(mock.patch.object(registered_pages, "MIRRORED_VALUE_BYTES_MIN", 1))
        free = shim.gpu.library.free_bytes
        worker = SimpleNamespace(device=shim.device, init_device=lambda: None)
        WorkerWrapperBase.init_device(
            SimpleNamespace(vllm_config=engine, worker=worker, _worker_extension_cls=None)
        )
        reserved = shim.allocated_bytes + free - shim.gpu.library.free_bytes
        if find_spec("vllm.v1.worker.extensible_kv_cache"):
            caches = stack.enter_context(extensible_caches(shim, engine, config))
        else:
            layers = engine.compilation_config.static_forward_context
            first = next(iter(layers.values())).kv_cache
            whole = torch.zeros((len(layers), *first.shape), dtype=first.dtype, device=shim.device)
            caches = dict(zip(layers, whole.unbind(), strict=True))
        given = {"vllm_config": engine, "kv_cache_config": config, "kv_caches_dict": caches}
        before = shim.allocated_bytes
        hooks = ActiveKVConnector(*map(given.get, inspect.signature(ActiveKVConnector).parameters))
        assert not reserve._held
        assert connector._worker._largest.kernels == 1, "a batch takes one kernel"
        try:
            yield shim.gpu, hooks, [shim.contents(cache).numpy() for cache in caches.values()]
        finally:
            assert connector._worker.release_memory(60)
        assert shim.allocated_bytes - before + shim.gpu.registered_bytes // 512 <= reserved
    assert shim.gpu.faults == []
