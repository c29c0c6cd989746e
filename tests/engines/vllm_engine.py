"""A vLLM engine in a process of its own: orders come in by lines of JSON, answers go out by lines.

    python vllm_engine.py '{"model": "folder", "transfer": {...}, ...}'

An order is ``{"prompts": [...]}``, with ``tokens`` and ``params`` (kv_transfer_params) if need be,
``{"reset": true}`` to forget the engine's own prefix cache, or ``{"metrics": true}``.
"""

from __future__ import annotations

import json
import os
import sys
from typing import Any

import msgspec
from vllm_async import require_async_scheduling

from p2pkv.testing.vllm_cpu import make_llvmlite_plain, stand_in_for_cuda_events

MARK = "ANSWER "
BLOCK_TOKENS = 32


def engine(options: dict[str, Any]) -> Any:
    from vllm import LLM
    from vllm.config import KVEventsConfig

    arguments: dict[str, Any] = {
        "model": options["model"],
        "enforce_eager": True,
        "max_model_len": 1024,
        "max_num_seqs": 4,
        "dtype": options.get("dtype", "float32"),
        "block_size": BLOCK_TOKENS,
        "seed": 0,
        "disable_log_stats": False,
        "tensor_parallel_size": options.get("ranks", 1),
    }
    if arguments["tensor_parallel_size"] == 1:
        arguments["distributed_executor_backend"] = "uni"
    if transfer := options.get("transfer"):
        ours = {"kv_connector": "P2PKVConnector", "kv_connector_module_path": "p2pkv.adapters.vllm"}
        arguments["kv_transfer_config"] = {
            **({} if "kv_connector" in transfer else ours),
            "kv_role": "kv_both",
            **transfer,
        }
    if events := options.get("events"):
        arguments["kv_events_config"] = KVEventsConfig(enable_kv_cache_events=True, **events)
    return LLM(**arguments)


def delete_before_loading() -> None:
    """From now on every block is deleted between its lookup and its load."""
    from p2pkv.adapters.worker.worker import ConnectorWorker

    start = ConnectorWorker.start_loads

    def deleted(self: Any, plan: Any) -> None:
        if plan.loads:
            keys = self._keys_for(plan)
            runs = [run for load in plan.loads for run in load.runs]
            names = [name for run in runs for name in keys.of(run, self._groups[run.group])]
            assert all(self._cache.client.batch_delete(names))
        start(self, plan)

    ConnectorWorker.start_loads = deleted


def generate(llm: Any, order: dict[str, Any]) -> dict[str, Any]:
    from vllm import SamplingParams

    params = order.get("params")
    sampling = SamplingParams(
        temperature=0,
        max_tokens=order.get("tokens", 12),
        logprobs=1,
        ignore_eos=True,
        extra_args={"kv_transfer_params": params} if params else None,
    )
    outputs = llm.generate(order["prompts"], sampling, use_tqdm=False)
    return {
        "tokens": [list(o.outputs[0].token_ids) for o in outputs],
        "logprobs": [
            [max(p.logprob for p in step.values()) for step in o.outputs[0].logprobs]
            for o in outputs
        ],
        "cached": [o.num_cached_tokens for o in outputs],
        "prompt": [len(o.prompt_token_ids) for o in outputs],
        "params": [o.kv_transfer_params for o in outputs],
    }


def metrics(llm: Any) -> dict[str, float]:
    return {m.name: m.value for m in llm.get_metrics() if m.name.startswith("vllm:p2pkv_")}


def decode(batches: list[str]) -> dict[str, Any]:
    """KV events as vLLM's own classes read them; here, as importing those takes seconds."""
    from vllm.distributed.kv_events import KVEventBatch

    read = [msgspec.msgpack.decode(bytes.fromhex(batch), type=KVEventBatch) for batch in batches]
    return {"events": msgspec.to_builtins([event for batch in read for event in batch.events])}


def answer(llm: Any, order: dict[str, Any]) -> dict[str, Any]:
    if order.get("delete_before_loading"):
        delete_before_loading()
        return {}
    if "decode" in order:
        return decode(order["decode"])
    if order.get("reset"):
        return {"done": bool(llm.reset_prefix_cache())}
    return metrics(llm) if order.get("metrics") else generate(llm, order)


def say(content: dict[str, Any]) -> None:
    # Other threads log to stdout too, and ``print`` would let them in before the line's end.
    sys.stdout.write(f"\n{MARK}{json.dumps(content)}\n")
    sys.stdout.flush()


def main() -> None:
    options = json.loads(sys.argv[1])
    if options.get("ranks", 1) == 1:
        os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    stand_in_for_cuda_events()
    if "LMCache" in options.get("transfer", {}).get("kv_connector", ""):
        make_llvmlite_plain()
    require_async_scheduling()
    llm = engine(options)
    say({})
    for line in sys.stdin:
        say(answer(llm, json.loads(line)))
    if options.get("ranks", 1) == 1:
        llm.llm_engine.engine_core.shutdown()


if __name__ == "__main__":
    main()
