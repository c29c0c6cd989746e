"""Starts vLLM in this process, without ever running its model. Needs vLLM."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
import vllm
from vllm.model_executor.models import registry
from vllm.v1.engine.core import EngineCore
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.worker_base import CompilationTimes

from lib.contest.busy import gpu
from lib.contest.busy.workloads import BLOCK_TOKENS, MODEL_TOKENS_MAX
from lib.cost.memory import Memory
from lib.cost.workloads import CONTEXT_TOKENS, Workload


class IdleWorker(CPUWorker):
    def compile_or_warm_up_model(self) -> CompilationTimes:
        return CompilationTimes(0.0, 0.0)


def start_llm(
    model: str, workload: Workload, cache_tokens: int, transfer: dict[str, Any] | None
) -> Any:
    """Starts an engine with the limits of the round ``busy``. This takes over vLLM's modules."""
    # vLLM would start another Python to look at the model's class.
    registry._run_in_subprocess = lambda look: look()
    # The benchmark builds its requests itself. The connector still wraps this method.
    EngineCore.preprocess_add_request = lambda core, request: (request, 0)
    gpu._keep_async_scheduling()
    llm = vllm.LLM(
        model=model,
        worker_cls=f"{__name__}.{IdleWorker.__name__}",
        distributed_executor_backend="uni",
        enforce_eager=True,
        skip_tokenizer_init=True,
        use_tqdm_on_load=False,
        dtype="float32" if workload.agents_model else "bfloat16",
        block_size=BLOCK_TOKENS,
        max_model_len=min(
            CONTEXT_TOKENS,
            cache_tokens // 2 if workload.agents_model else cache_tokens - BLOCK_TOKENS,
        ),
        max_num_seqs=256,
        max_num_batched_tokens=MODEL_TOKENS_MAX,
        kv_cache_memory_bytes=cache_tokens * workload.token_bytes,
        enable_prefix_caching=True,
        kv_transfer_config=transfer,
    )
    if not llm.llm_engine.vllm_config.scheduler_config.async_scheduling:
        raise RuntimeError("vLLM has turned asynchronous scheduling off")
    return llm


def memory_of(core: Any) -> Memory:
    blocks = len(core.scheduler.kv_cache_manager.block_pool.blocks)
    layers = core.vllm_config.compilation_config.static_forward_context.values()
    tensors = [layer.kv_cache for layer in layers if torch.is_tensor(layer.kv_cache)]
    # Groups share their memory.
    caches = {tensor.data_ptr(): tensor for tensor in tensors}.values()
    in_order = [torch.as_strided(c, (c.numel(),), (1,)).view(torch.int64) for c in caches]
    return Memory([layer.numpy().view(np.uint64).reshape(blocks, -1) for layer in in_order])
