"""Makes several NIXL transfers fail in one step. The functions run in engines of ``vllm_forks``."""

import gc
import threading
from typing import NamedTuple

from vllm_busy import NAME, _holders
from vllm_forks import BLOCK, core_of, end_saves, greedy
from vllm_traffic import answer_of, with_logprobs

from p2pkv.adapters.exclusive.policy import Policy
from p2pkv.testing.waiting import wait_for


class Outcome(NamedTuple):
    answers: list
    was_exclusive: bool
    queued: int
    """The requests that had no room in the cache when the transfers failed."""
    failed_together: int


def prefill(llm, prompts):
    """Returns what a router would pass on to the decode engine."""

    def asked():
        sampling = greedy(1)
        sampling.extra_args = {"kv_transfer_params": {"do_remote_decode": True}}
        return sampling

    inputs = [{"prompt_token_ids": prompt} for prompt in prompts]
    outputs = llm.generate(inputs, [asked() for _ in prompts], use_tqdm=False)
    return [output.kv_transfer_params for output in outputs]


def decode(llm, prompts, handovers, tokens):
    """Serves the requests, but lets NIXL connect only once their transfers fill the cache."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    engine, scheduler = llm.llm_engine, core_of(llm).scheduler
    nixl = get_kv_transfer_group()._connectors[0].connector_worker
    pool, outputs, failed = scheduler.kv_cache_manager.block_pool, {}, [0]
    gc.unfreeze()  # vLLM hides the objects of its startup from the collector.
    (policy,) = (each for each in gc.get_objects() if type(each) is Policy)

    def step_until(condition, what):
        def step():
            outputs.update({each.request_id: each for each in engine.step() if each.finished})
            failed.append(len(scheduler.failed_recving_kv_req_ids))
            return condition()

        wait_for(step, what, 120)

    def count(state):
        return sum(request.status.name == state for request in scheduler.requests.values())

    def is_saturated():
        return (count("WAITING_FOR_REMOTE_KVS") + 1) * len(prompts[0]) > pool.num_gpu_blocks * BLOCK

    may_connect, names = threading.Event(), [f"{NAME}{n}" for n in range(len(prompts))]
    handshakes = nixl._handshake_initiation_executor  # It has one thread.
    handshakes.submit(may_connect.wait)
    for name, prompt, handover in zip(names, prompts, handovers, strict=True):
        sampling = with_logprobs(tokens)
        sampling.extra_args = {"kv_transfer_params": handover}
        engine.add_request(name, {"prompt_token_ids": prompt}, sampling)
    try:
        step_until(is_saturated, "transfers fill the cache")
    finally:
        may_connect.set()
    was_exclusive, queued = policy.is_exclusive, count("WAITING")
    handshakes.submit(int).result()
    step_until(lambda: failed[-1], "the transfers fail")
    together = failed[-1]
    step_until(lambda: not engine.has_unfinished_requests(), "all requests finish")
    end_saves(llm)
    return Outcome([answer_of(outputs[name]) for name in names], was_exclusive, queued, together)


def records(llm):
    """Returns p2pkv's classes that still hold a request or its id."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    both = core_of(llm).scheduler.connector, get_kv_transfer_group()
    return _holders([multi._connectors[1] for multi in both])
