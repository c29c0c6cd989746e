"""Conversations for the engines of ``vllm_forks``, and how their answers are compared."""

import random
import time
from typing import NamedTuple

from vllm_forks import core_of, end_saves

TOKENS = 12


class Answer(NamedTuple):
    tokens: list[int]
    best: list[dict[int, float]]
    """The log probabilities of the likeliest tokens at each place."""
    cached: int


class Served(NamedTuple):
    answers: list[Answer | None]
    """None stands for a request that was aborted."""
    preemptions: int
    held_blocks: int
    """The blocks that the engine has not got back at the end."""


def random_tokens(chance, number):
    return chance.choices(range(2, 500), k=number)


def first_turns(seed, shared_tokens, number):
    """Returns prompts that begin with one of two prefixes."""
    chance = random.Random(seed)
    prefixes = [random_tokens(chance, shared_tokens + chance.randrange(40)) for _ in range(2)]
    return [
        prefixes[i % 2] + random_tokens(chance, chance.randrange(5, 150)) for i in range(number)
    ]


def next_turns(seed, prompts, answers):
    chance = random.Random(seed)
    return [
        prompt + answer.tokens + random_tokens(chance, chance.randrange(5, 90))
        for prompt, answer in zip(prompts, answers, strict=True)
    ]


def differences(answers, right, tolerance):
    """Returns where answers differ from the right ones by more than rounding can explain.

    Another batch rounds in another way, which may tip the choice between two tokens that are
    almost equally likely. From there on two answers cannot be compared.
    """
    found = []
    for number, (answer, wanted) in enumerate(zip(answers, right, strict=True)):
        for place, token in enumerate(answer.tokens if answer else ()):
            best = wanted.best[place]
            error = abs(answer.best[place][token] - best.get(token, float("-inf")))
            if max(error, max(best.values()) - best.get(token, float("-inf"))) > tolerance:
                found.append((number, place, round(error, 3)))
            if token != wanted.tokens[place]:
                break
    return found


# -- in an engine's process


def serve(llm, prompts, seed=None, tokens=TOKENS):
    """Serves all prompts at once. With a ``seed``, requests are preempted at random, and the first
    one that waits for its load is aborted."""
    engine, scheduler, chance = llm.llm_engine, core_of(llm).scheduler, random.Random(seed)
    names = [f"r{time.monotonic_ns()}x" for _ in prompts]
    for name, prompt in zip(names, prompts, strict=True):
        engine.add_request(name, {"prompt_token_ids": prompt}, with_logprobs(tokens))
    outputs, preemptions, may_abort = {}, 0, seed is not None
    while engine.has_unfinished_requests():
        outputs |= {output.request_id: output for output in engine.step() if output.finished}
        loading = [r for r in scheduler.requests.values() if "REMOTE_KVS" in r.status.name]
        if may_abort and loading:
            may_abort = False
            engine.abort_request([name for name in names if name in loading[0].request_id])
        if seed is not None and scheduler.running and preemptions < 4 and chance.random() < 0.25:
            preemptions += 1
            _preempt_last(scheduler)
    end_saves(llm)
    return Served([answer_of(outputs.get(name)) for name in names], preemptions, held_blocks(llm))


def with_logprobs(tokens):
    from vllm import SamplingParams

    return SamplingParams(
        temperature=0, max_tokens=tokens, ignore_eos=True, detokenize=False, logprobs=5
    )


def held_blocks(llm):
    pool = core_of(llm).scheduler.kv_cache_manager.block_pool
    return pool.num_gpu_blocks - 1 - pool.get_num_free_blocks()


def _preempt_last(scheduler):
    """Does what the scheduler does when its memory is full."""
    request = scheduler.running.pop()
    scheduler._preempt_request(request, time.monotonic())
    if hasattr(scheduler, "prev_step_scheduled_req_ids"):  # vLLM 0.36 keeps no such set.
        scheduler.prev_step_scheduled_req_ids.discard(request.request_id)


def answer_of(output):
    if output is None:
        return None
    (made,) = output.outputs
    best = [{token: p.logprob for token, p in place.items()} for place in made.logprobs]
    return Answer(list(made.token_ids), best, output.num_cached_tokens or 0)
