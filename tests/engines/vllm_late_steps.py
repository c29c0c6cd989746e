"""Traffic for vLLM's asynchronous scheduler, with two steps under way. Runs in an engine's process.

Each step is a kernel on the engine's stream of the stand-in for a GPU, which runs it late. It
accepts some of the drafts. The next token is a checksum of all that the cache holds for the
request, so one wrong number changes it.
"""

import random
import time
import zlib
from collections import Counter, deque
from typing import NamedTuple
from unittest import mock

from vllm_forks import BLOCK, core_of, greedy
from vllm_on_fake_gpu import on_fake_gpu

from p2pkv.calls.tensors.local_values import LocalValues

TOKEN, FOLLOWER = 0, 1
"""A position of the cache holds its token, and the next one as a layer of MTP would."""
REJECTED = 1
REQUESTS_MAX = 600


def following(tokens):
    return 2 + zlib.crc32(repr(tokens).encode()) % 500


class Work(NamedTuple):
    """What a step computes of one request."""

    name: str
    count: int
    drafts: int
    table: list[int]
    beginning: tuple[list[int], int] | None
    """The tokens of a request that begins or resumes, and how many of them are computed."""


class ChecksumModel:
    """Runs steps in their order, and knows the tokens before the scheduler does."""

    def __init__(self, caches, chance, lookahead):
        self._caches, self._chance, self._lookahead = caches, chance, lookahead
        self._requests = {}

    def step(self, work):
        return list(map(self._compute, work))

    def _compute(self, work):
        tokens, start = work.beginning or self._requests[work.name]
        end, new = start + work.count - work.drafts, []
        self._write(work.table, TOKEN, start, tokens[start:end])
        self._write(work.table, FOLLOWER, start, tokens[start + 1 : end + 1])
        if end == len(tokens):
            accepted = self._chance.randint(0, work.drafts)
            for _ in range(accepted):
                new.append(self._sample(work.table, end))
                self._write(work.table, TOKEN, end, new[-1:])
                end += 1
            new.append(self._sample(work.table, end))
            self._write(work.table, TOKEN, end, [REJECTED] * (work.drafts - accepted))
        self._requests[work.name] = tokens + new, end
        return new

    def _write(self, table, what, start, tokens):
        for cache in self._caches:
            for at, token in enumerate(tokens, start):
                cache[table[at // BLOCK], :, at % BLOCK, what] = token

    def _read(self, table, what, end):
        heads = (cache[table, head] for cache in self._caches for head in range(cache.shape[1]))
        return [head[:, :, what].reshape(-1)[:end].astype(int).tolist() for head in heads]

    def _sample(self, table, end):
        tokens, *others = self._read(table, TOKEN, end)
        is_whole = all(other == tokens for other in others)
        if self._lookahead:
            is_whole &= all(seen == tokens[1:] for seen in self._read(table, FOLLOWER, end - 1))
        token = following(tokens) if is_whole else 0
        self._write(table, FOLLOWER, end - 1, [token])
        return token


class Traffic:
    """Sends requests that share prefixes, aborts some, fails loads, and forces resets."""

    def __init__(self, llm, on_gpu, seed, drafts, defers_frees):
        from vllm.distributed.kv_transfer import get_kv_transfer_group

        self._llm, self._chance, self.seen = llm, random.Random(seed), Counter()
        self._scheduler, self._connector = core_of(llm).scheduler, get_kv_transfer_group()
        self._scheduler.num_spec_tokens, self._scheduler.defer_block_free = drafts, defers_frees
        self._scheduler.make_spec_decoding_stats = lambda *_, **__: None
        config = llm.llm_engine.vllm_config
        lookahead = getattr(config, "num_hash_lookahead_tokens", 0)
        gpu, self._hooks, caches = on_gpu
        self._stream = gpu.library.stream(0)
        self._model = ChecksumModel(caches, random.Random(seed), lookahead)
        worker = core_of(llm).model_executor.driver_worker.worker
        worker.synchronize_device = gpu.drain
        self._prompts = [self._tokens(150) for _ in range(6)]
        self._requests, self._in_flight = {}, deque()

    def _tokens(self, number):
        return self._chance.choices(range(2, 500), k=number)

    def run(self, wanted):
        scheduler, cache = self._scheduler, self._connector._cache
        load, unchanged, chance = cache.load, LocalValues.unchanged, random.Random(0)

        def wants_more():
            # The threads of loads add names to ``seen``, so nothing may iterate over it.
            is_short = any(self.seen[name] < count for name, count in wanted.items())
            return is_short and self.seen["sent"] < REQUESTS_MAX

        def some_change(values, places):
            """Every third whole load meets a changed value, and goes on in batches."""
            are_right = unchanged(values, places)
            self.seen.update(loads=1, mirrored=1)
            if self.seen["mirrored"] % 3 == 0:
                are_right[chance.randrange(len(places))] = False
            return are_right

        def load_or_fail(keys, targets, **options):
            outcomes = load(keys, targets, **options)
            self.seen.update(loads=1, batches=1)
            if self.seen["batches"] % 2:
                outcomes[chance.randrange(len(keys))] = None
            return outcomes

        with (
            mock.patch.object(cache, "load", load_or_fail),
            mock.patch.object(LocalValues, "unchanged", some_change),
        ):
            while wants_more() or scheduler.has_requests() or self._in_flight:
                if wants_more() and len(scheduler.requests) < 5:
                    self._send()
                if wanted:
                    self._disturb()
                self._begin_step()
                while len(self._in_flight) > scheduler.has_requests():
                    self._end_step()
                self._check_answers()
        pool = scheduler.kv_cache_manager.block_pool
        self.seen["leaked"] = len(pool.blocks) - 1 - pool.get_num_free_blocks()
        return self.seen

    def steps_before_a_load(self):
        """Returns which of two steps a load has waited for: the one before, and its own."""
        scheduler, worker, ran = self._scheduler, self._connector._worker, []
        asked = {"prompt_token_ids": self._tokens(150)}
        self._add(asked, greedy(1))
        self.run({})
        assert core_of(self._llm).reset_prefix_cache()
        self._add(asked, greedy(1))
        self._stream.put(lambda: ran.append("earlier"))
        while not any("REMOTE_KVS" in r.status.name for r in scheduler.requests.values()):
            assert not scheduler.running, "the prompt was not found"
            self._begin_step()
        assert worker.settle(60)
        waited = ran + ["own"] * self._stream.is_idle
        self.run({})
        return waited

    def _send(self):
        # Prompts that part just behind a block differ in what a lookahead has written into it.
        shared = self._chance.choice(self._prompts)[: self._chance.choice((128, 160, 300))]
        asked = {"prompt_token_ids": shared + self._tokens(self._chance.randint(1, 9))}
        wanted = greedy(self._chance.randint(1, 60))
        if self.seen["sent"] % 2:  # Its last blocks are then saved while a step is under way.
            wanted.max_tokens, wanted.stop_token_ids = 100, list(range(2, 18))
        self._add(asked, wanted)

    def _add(self, asked, wanted):
        self._llm.llm_engine.add_request(f"r{time.monotonic_ns()}", asked, wanted)
        self._requests |= {n: r for n, r in self._scheduler.requests.items() if not r.is_finished()}
        self.seen["sent"] += 1

    def _disturb(self):
        from vllm.v1.request import RequestStatus

        requests, draw = self._scheduler.requests, self._chance.random()
        is_loading = any("REMOTE_KVS" in r.status.name for r in requests.values())
        if requests and draw < 0.01:
            name = self._chance.choice(list(requests))
            self._scheduler.finish_requests(name, RequestStatus.FINISHED_ABORTED)
        elif is_loading and draw > 0.85:
            assert core_of(self._llm).reset_prefix_cache(reset_running_requests=True)
            self.seen["resets"] += 1

    def _begin_step(self):
        step, hooks, sampled = self._scheduler.schedule(), self._hooks, []
        work = [self._work(step, name, count) for name, count in step.num_scheduled_tokens.items()]
        hooks.pre_forward(step)
        self._stream.put(lambda: sampled.extend(self._model.step(work)))
        take = getattr(hooks, "transfer_results_taker", lambda: None)()  # It is new in 0.35.
        told = hooks.post_forward(step.finished_req_ids)
        self._in_flight.append((step, self._stream.mark(), sampled, told, take))

    def _work(self, step, name, count):
        request, beginning = self._requests[name], None
        resumed = getattr(step.scheduled_cached_reqs, "resumed_req_ids", ())
        if name in resumed or any(new.req_id == name for new in step.scheduled_new_reqs):
            beginning = list(request.all_token_ids), request.num_computed_tokens - count
        drafts = len(step.scheduled_spec_decode_tokens.get(name, ()))
        table = list(self._scheduler.kv_cache_manager.get_block_ids(name)[0])
        return Work(name, count, drafts, table, beginning)

    def _end_step(self):
        from vllm.v1.outputs import ModelRunnerOutput

        step, wait, sampled, told, take = self._in_flight.popleft()
        wait()
        names = list(step.num_scheduled_tokens)
        output = {"req_ids": names, "sampled_token_ids": sampled}
        if "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__:
            output["req_id_to_index"] = {name: index for index, name in enumerate(names)}
        output = ModelRunnerOutput(**output, kv_connector_output=told)
        if take is not None:
            take(output)
        self._scheduler.update_from_output(step, output)

    def _check_answers(self):
        for name in [name for name, request in self._requests.items() if request.is_finished()]:
            request = self._requests.pop(name)
            tokens = list(request.all_token_ids)
            places = range(request.num_prompt_tokens, len(tokens))
            is_wrong = any(following(tokens[:at]) != tokens[at] for at in places)
            self.seen.update(answers=1, wrong=is_wrong, preempted=request.num_preemptions)
            self._prompts.append(tokens)


def serve(llm, wanted, seed, drafts, defers_frees):
    """Sends requests until each count is as high as ``wanted``, and returns the counts.

    The seed does not fix what a number of requests brings about, since the connector's threads
    decide in which step a lookup or a load ends.
    """
    with on_fake_gpu(llm, seed) as on_gpu:
        assert core_of(llm).reset_prefix_cache()
        return Traffic(llm, on_gpu, seed, drafts, defers_frees).run(wanted)


def steps_before_a_load(llm, seed, defers_frees):
    with on_fake_gpu(llm, None) as on_gpu:
        return Traffic(llm, on_gpu, seed, 0, defers_frees).steps_before_a_load()


def serve_without_waits(llm):
    """Returns the counts of a connector that does not wait for the engine.

    Each transfer ends before the step that has started it runs, so every save is of stale bytes.
    """
    with on_fake_gpu(llm, None) as on_gpu:
        traffic = Traffic(llm, on_gpu, "careless", 0, True)
        worker = traffic._connector._worker
        start_saves, worker._largest.wait_for = worker.start_saves, lambda marker: None
        worker.start_saves = lambda plan: (start_saves(plan), worker.settle(60))
        traffic.steps_before_a_load()
        return traffic.seen
