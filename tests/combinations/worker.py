"""The playback's worker, with the connector's own threads. Needs vLLM."""

import time
from collections import Counter
from functools import partial

from lib.playback.connectors import NoTransfers, P2PKVTransfers
from lib.playback.timing import pools_in
from lib.playback.worker import TOKEN, PlaybackWorker
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.v1.worker.utils import allocate_kv_cache
from vllm_layouts import reshape_layer
from vllm_neighbours import WorkerThatOffloads

from combinations.fleet import PATIENCE_S
from combinations.runner import Work
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.vllm.connector import PlanMetadata, _our_connectors

STOP_TOKEN = TOKEN + 1
STEP_S = 0.01
"""A step waits this long for the connector's threads, as it would for its GPU."""


def plan_of(metadata):
    members = getattr(metadata, "metadata", [metadata])
    return next(each.step for each in members if isinstance(each, PlanMetadata))


class DelayedTransfers:
    """Gives a transfer to its thread only at the end of its time on a virtual link.

    It is thus in flight for several steps, during which an event can make it fail.
    """

    def __init__(self, scheduler, worker, saves, loads):
        self.scheduler, self.worker = (next(_our_connectors(each)) for each in (scheduler, worker))
        self.caches = self.scheduler._cache, self.worker._cache
        self._pools = [pool for cache in self.caches for pool in pools_in(cache)]
        self.loader, self.saver = self.worker._worker._loader, self.worker._worker._saver
        self.loads, self.saves = {}, {}
        """Maps each transfer on a link to the function that starts it."""
        self.holds_loads = False
        self.settles = False
        """If True, jobs end at fixed points of a step instead of overlapping it."""
        start, submit = self.loader.start, self.saver._submit

        def delay(link, waiting, name, begin):
            waiting[name] = begin
            link.submit(Job(partial(self._release, waiting, name), None))

        def delay_loads(keys, plan, marker):
            for load in plan.loads:
                begin = partial(start, keys, plan._replace(loads=[load]), marker)
                delay(loads, self.loads, load.request, begin)

        def count_failures():
            finished = take_finished()
            self._counts["failed_loads"] += sum(map(bool, finished.values()))
            return finished

        self._counts, take_finished = Counter(), self.loader.take_finished
        self.loader.start, self.loader.take_finished = delay_loads, count_failures
        self.saver._submit = lambda save: delay(saves, self.saves, save, partial(submit, save))
        # vLLM would take the counters in every step, and discard them.
        self._stats = self.scheduler.get_kv_connector_stats, self.worker.get_kv_connector_stats
        self.scheduler.get_kv_connector_stats = lambda: None

    def _release(self, waiting, name):
        if name in waiting and not (self.holds_loads and waiting is self.loads):
            waiting.pop(name)()
            self.settle()

    def release_all(self):
        self.holds_loads = False
        for waiting in self.loads, self.saves:
            for name in list(waiting):
                self._release(waiting, name)

    @staticmethod
    def planned_blocks(metadata):
        return P2PKVTransfers.planned_blocks(PlanMetadata(plan_of(metadata)))

    def settle(self):
        """Waits until no job is left, also none that another job has started."""
        while self.settles and not all(pool.idle(0) for pool in self._pools):
            assert all(pool.idle(PATIENCE_S) for pool in self._pools), "a job has not ended"

    def are_idle(self, timeout_s=0.0):
        """Waits for the threads, and returns True if no job is left."""
        end = time.monotonic() + timeout_s
        is_idle = all(pool.idle(max(0.0, end - time.monotonic())) for pool in self._pools)
        return is_idle and not (self.loads or self.saves)

    @property
    def are_awaited(self):
        """Returns True if a job is left. Renewed lookups do not count, since they never end."""
        pools = set(self._pools) - {self.scheduler._cache._prefetches}
        return bool(self.loads or self.saves) or not all(pool.idle(0) for pool in pools)

    def take_counts(self):
        reports = filter(None, (take() for take in self._stats))
        own, self._counts = self._counts, Counter()
        return sum((Counter(report.data) for report in reports), own)


class Worker(PlaybackWorker, WorkerThatOffloads):
    """``Engine`` gives each request the attributes ``contents``, ``end``, ``hit_tokens`` and
    ``known_tokens``, which are those of its prompt and those that it has computed before. With
    ``oracles``, it also has its text's ``numbers``."""

    oracles, violations = (), None
    """An engine with the connector has an ``Oracle`` for each rank."""
    real_groups = ()
    """If set, the model's layers get these shapes, one each."""

    def load_model(self, **options):
        super().load_model(**options)
        for place, group in enumerate(self.real_groups):
            reshape_layer(self, place, group.block_tokens, group.window)
        if self.real_groups:  # The kernels for CPUs reject some of these block sizes.
            self.model_runner.initialize_kv_cache = self._allocate_cache

    def _allocate_cache(self, config, **options):
        layout = self.cache_config.get_resolved_kv_cache_layout()
        caches = allocate_kv_cache(config, self.device, layout)
        for name, layer in self.vllm_config.compilation_config.static_forward_context.items():
            layer.kv_cache = caches[name]
        self.model_runner.kv_caches = list(caches.values())
        if has_kv_transfer_group():
            get_kv_transfer_group().register_kv_caches(caches)

    def _kind_of_transfers(self):
        return DelayedTransfers if self.connector else NoTransfers

    def _hashes_of(self, request):
        return request.contents

    def execute_model(self, step):
        self._output = super().execute_model(step)
        if self.connector:
            self.transfers.are_idle(STEP_S)
        return None if step.total_num_scheduled_tokens else self._output

    def synchronize_device(self):
        for oracle in self.oracles:
            oracle.synchronize()

    def _work_of(self, step):
        """Keeps each request's position as vLLM's model runner for GPUs does, which learns it from
        the scheduler only in the request's first step."""
        first = {new.req_id for new in step.scheduled_new_reqs}
        first.update(getattr(step.scheduled_cached_reqs, "resumed_req_ids", ()))
        work = []
        for name, count in step.num_scheduled_tokens.items():
            request = self._scheduler.requests[name]
            start = request.num_computed_tokens - count
            if name in first:
                request.position, request.true_length = start, request.num_tokens
            elif request.position > start:
                self.violations.add("vLLM rewinds a running request", name)
                request.position = start
                request.true_length = request.num_tokens + request.num_output_placeholders
            start, drafts = request.position, len(step.scheduled_spec_decode_tokens.get(name, ()))
            certain = start + count - drafts
            request.position = right = certain + self._accepted_drafts(request, certain, drafts)
            work.append(
                Work(name, request.numbers, start, right, start + count, drafts, name in first)
            )
        return work

    def _accepted_drafts(self, request, certain, drafts):
        return drafts

    def _compute_and_transfer(self, step, saved, loaded):
        return self._run_first_rank(step, self._work_of(step), saved, loaded)

    def _run_first_rank(self, step, work, saved, loaded):
        self.oracles[0].runner.prepare(step, work)
        output = super()._compute_and_transfer(step, saved, loaded)
        self.oracles[0].end_step(step)
        return output

    def _compute(self, step, **options):
        if self.oracles:
            self.oracles[0].runner.forward()
        return super()._compute(step, **options)

    def sample_tokens(self, grammar_output):
        return self._output

    def _write(self, request, new_tokens):
        end = request.num_computed_tokens
        if request.hit_tokens is None:
            request.hit_tokens = end - new_tokens
        self.counts["prefill_tokens"] += max(0, min(end, request.known_tokens) - end + new_tokens)
        request.known_tokens = max(request.known_tokens, end)
        # A late load could overwrite any block, so all are compared again before the last token.
        if end + 1 == request.end:
            for table in self._scheduler.kv_cache_manager.get_block_ids(request.request_id):
                self._memory.check_again(table)
        elif new_tokens == 1 and end % self._hash_tokens > 1:
            return 0  # The step neither begins nor fills a block.
        return super()._write(request, new_tokens)

    def _next_tokens(self, request):
        if request.num_computed_tokens < request.num_tokens:
            return []
        return [STOP_TOKEN if request.num_computed_tokens + 1 >= request.end else TOKEN]
