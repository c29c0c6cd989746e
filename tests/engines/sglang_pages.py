"""What the tests with SGLang share, and a program that stores or loads pages by SGLang's own
backend for Mooncake.

    p2pkv mooncake-shim -- python sglang_pages.py store

with tests/engines/sglang_cpu on PYTHONPATH; prints one line of JSON.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

LAYERS, HEADS, WIDTH, PAGE, TOKENS = 2, 4, 16, 16, 512
PAGES = 24
MOONCAKE = {
    "master_server_address": "unused:1",
    "metadata_server": "P2PHANDSHAKE",
    "protocol": "tcp",
    "local_hostname": "localhost",
    "global_segment_size": 0,
    "check_server": False,
}
STAND_INS = Path(__file__).parent / "sglang_cpu"
PATIENCE = {"lookup_timeout_s": 5.0, "transfer_timeout_s": 10.0, "compute_bytes_per_s": 0}


def with_stand_ins() -> dict[str, str]:
    """Returns the environment of a process that is to do without a GPU."""
    paths = filter(None, [str(STAND_INS), os.environ.get("PYTHONPATH")])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}


def backend(cluster: Any, zero_copy: bool = True, **options: Any) -> dict[str, Any]:
    """Returns what ``--hicache-storage-backend-extra-config`` says to use the cluster."""
    where = {"etcd_endpoints": ",".join(cluster.etcd.endpoints), "cluster": cluster.name}
    return {
        "backend_name": "p2pkv",
        "module_path": "p2pkv.adapters.sglang",
        "class_name": "P2PKVStorage",
        "p2pkv": {"cache": PATIENCE, **where, **options},
    } | ({} if zero_copy else {"interface_v1": 0})


def host_pool(
    layout: str = "page_first", dtype: Any = None, heads: int = HEADS, drafts: int = 0
) -> Any:
    """SGLang's own host pool of keys and values, over device layers in host memory."""
    import torch
    from sglang.srt.mem_cache.device_pool_info import KVBufferLayout, KVBuffers, MHABufferInfo
    from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost

    dtype = dtype or torch.float32

    def info(layers: int) -> Any:
        k, v = torch.zeros((2, layers, TOKENS + PAGE, heads, WIDTH), dtype=dtype)
        buffers = KVBuffers(
            k=tuple(k),
            v=tuple(v),
            k_data_ptrs=addresses(k),
            v_data_ptrs=addresses(v),
            layout=KVBufferLayout.NHD,
        )
        return MHABufferInfo(
            buffers=buffers,
            page_size=PAGE,
            head_num=heads,
            head_dim=WIDTH,
            v_head_dim=WIDTH,
            dtype=dtype,
            device=torch.device("cpu"),
        )

    return MHATokenToKVPoolHost(
        info(LAYERS),
        1.0,
        0,
        PAGE,
        layout,
        pin_memory=False,
        device_capacity_tokens=TOKENS,
        start_layer=0,
        end_layer=LAYERS,
        draft_buffer_infos=[info(1) for _ in range(drafts)],
    )


def mla_pool(layout: str, packed: bool = False) -> Any:
    """A ``packed`` one holds bytes: WIDTH numbers of float8, then scales and the rotary part."""
    import torch
    from sglang.srt.mem_cache.device_pool_info import MLABufferInfo
    from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost

    dtype = torch.uint8 if packed else torch.float32
    layers = torch.zeros((LAYERS, TOKENS + PAGE, 1, 2 * WIDTH), dtype=dtype)
    info = MLABufferInfo(
        buffers=tuple(layers),
        data_ptrs=addresses(layers),
        layer_indices=tuple(range(LAYERS)),
        device_layer_num=LAYERS,
        page_size=PAGE,
        kv_lora_rank=WIDTH,
        qk_rope_head_dim=WIDTH,
        kv_cache_dim=2 * WIDTH,
        dtype=dtype,
        device=torch.device("cpu"),
        packed_fp8=packed,
    )
    sizes = {"device_capacity_tokens": TOKENS, "start_layer": 0, "end_layer": LAYERS}
    return MLATokenToKVPoolHost(
        info, 1.0, 0, PAGE, layout, pin_memory=False, target_layer_num=LAYERS, **sizes
    )


def mamba_pool(layout: str) -> Any:
    import torch
    from sglang.srt.mem_cache.device_pool_info import MambaStateBufferInfo
    from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost

    info = MambaStateBufferInfo(
        temporal=torch.zeros((LAYERS, PAGES, HEADS, WIDTH, WIDTH)),
        conv=(torch.zeros((LAYERS, PAGES, WIDTH, 3), dtype=torch.bfloat16),),
    )
    return MambaPoolHost(info, 1.0, 0, device_capacity=PAGES, pin_memory=False, layout=layout)


def addresses(layers: Any) -> Any:
    import torch

    return torch.tensor([layer.data_ptr() for layer in layers], dtype=torch.uint64)


def hashes(count: int = PAGES, start: int = 0) -> list[str]:
    """As SGLang makes them: chained SHA-256 over pages of tokens."""
    from sglang.srt.mem_cache.utils import get_hash_str

    whole: Any = get_hash_str(list(range(count * PAGE)), None, page_size=PAGE)
    return list(whole[start:])


def main(mode: str) -> None:
    import torch
    from sglang.srt.mem_cache.hicache_storage import HiCacheStorageConfig
    from sglang.srt.mem_cache.storage import StorageBackendFactory

    pool = host_pool()
    config = HiCacheStorageConfig(
        tp_rank=0,
        tp_size=1,
        pp_rank=0,
        pp_size=1,
        attn_cp_rank=0,
        attn_cp_size=1,
        is_mla_model=False,
        enable_storage_metrics=False,
        is_page_first_layout=True,
        model_name="tiny",
        extra_config=MOONCAKE,
    )
    storage = StorageBackendFactory.create_backend("mooncake", config, pool)
    storage.register_mem_pool_host(pool)
    indices = pool.alloc(PAGES * PAGE)
    torch.manual_seed(1)
    content = torch.rand(pool.kv_buffer.shape)
    said: dict[str, Any] = {"before": storage.batch_exists(hashes())}
    if mode == "store":
        pool.kv_buffer.copy_(content)
        said["done"] = sum(storage.batch_set_v1(hashes(), indices))
    else:
        pool.kv_buffer.zero_()
        said["done"] = sum(storage.batch_get_v1(hashes(), indices))
        loaded = [pool.get_data_page(int(i), flat=True).clone() for i in indices[::PAGE]]
        pool.kv_buffer.copy_(content)
        stored = [pool.get_data_page(int(i), flat=True) for i in indices[::PAGE]]
        said["equal"] = all(map(torch.equal, loaded, stored))
    print("SAID " + json.dumps(said), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
