"""The load generator of ``vllm bench serve``.

The command takes ten seconds to start, and would have each prompt tokenized. So the rounds call the
function behind it, with prompts that are tokens already.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


async def bench_serve(
    url: str, model: str, requests: Sequence[tuple[Sequence[int], int]]
) -> dict[str, Any]:
    """Sends all requests at once, and returns vLLM's result.

    A request is a prompt and the length of its answer.
    """
    from vllm.benchmarks.datasets import SampleRequest
    from vllm.benchmarks.serve import TaskType, benchmark

    return await benchmark(
        task_type=TaskType.GENERATION,
        endpoint_type="vllm",
        base_url=url,
        api_url=f"{url}/v1/completions",
        model_id=model,
        model_name=model,
        input_requests=[SampleRequest(list(p), len(p), answer) for p, answer in requests],
        extra_body={"temperature": 0},
        ignore_eos=True,
        max_concurrency=len(requests),
        request_rate=float("inf"),
        burstiness=1.0,
        num_warmups=0,
        ready_check_timeout_sec=0,
        tokenizer=None,
        logprobs=None,
        lora_modules=None,
        extra_headers=None,
        profile=False,
        disable_tqdm=True,
        selected_percentile_metrics=[],
        selected_percentiles=[],
        goodput_config_dict={},
    )
