"""An engine's process, which checks every step of vLLM's core. Needs vLLM."""

import faulthandler
import math
import time
import weakref
from collections import Counter
from gc import collect as collect_garbage  # ``vllm_stand_ins`` disables ``gc.collect``.

import msgspec
import vllm
from lib.playback.engine import shrink_limits, start_llm
from lib.playback.scale import Conditions
from lib.playback.timing import VirtualTime
from lib.playback.worker import TOKEN
from vllm.renderers.base import BaseRenderer
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request
from vllm_async import require_async_scheduling

from combinations.deployment import PATIENCE_S, Progress
from combinations.traffic import Response
from combinations.worker import STOP_TOKEN, Worker, plan_of
from p2pkv.adapters.exclusive import policy
from p2pkv.adapters.placement.entry_writer import EntryWriter

HANG_STEPS, HANG_S = 300, 3.0
"""An engine hangs if it has computed nothing for this many steps and seconds, although it has
requests and no job is in flight. That outlasts ``handover_timeout_s``, the longest timer."""
TIMEOUTS = "lookup_timeout_s", "transfer_timeout_s", "probe_timeout_s"

EngineCore.preprocess_add_request = lambda core, request: (request, 0)
BaseRenderer.warmup = lambda *arguments, **keywords: None  # It would log a traceback.
vllm.entrypoints.llm.log_non_default_args = lambda *arguments: None  # It imports the API server.
for _name in "NemotronHForCausalLM", "TransformersForCausalLM":  # Each fork would import these.
    vllm.ModelRegistry._try_load_model_cls(_name)


class AdmissionDelays:
    """Notices when p2pkv refuses an allocation before vLLM has tried it."""

    def __init__(self):
        self.count, allocate = 0, KVCacheManager.allocate_slots

        def inner(*arguments, **keywords):
            self.count -= 1
            return allocate(*arguments, **keywords)

        KVCacheManager.allocate_slots = inner

    def watch(self, manager):
        """Call this after the connector has wrapped the manager's method."""
        allocate = manager.allocate_slots

        def outer(*arguments, **keywords):
            self.count += 1
            return allocate(*arguments, **keywords)

        manager.allocate_slots = outer


def _set(owner, name, value):
    is_frozen = isinstance(owner, msgspec.Struct)
    (msgspec.structs.force_setattr if is_frozen else setattr)(owner, name, value)


def _record_entries():
    """Returns a list that collects the key and value of each directory entry that p2pkv sends.

    An entry that a full queue has dropped has the value None.
    """
    entries, put, drop = [], EntryWriter._put, EntryWriter._drop

    def record_put(writer, values, stale):
        entries.extend(values.items())
        return put(writer, values, stale)

    def record_drop(writer, waiting, why):
        entries.extend((key, None) for each in waiting for key in each.keys.values())
        drop(writer, waiting, why)

    EntryWriter._put, EntryWriter._drop = record_put, record_drop
    return entries


class Engine:
    """A tenant's blocks have other bytes than another's for the same tokens."""

    def __init__(self, model, transfer, settings, tenant):
        sizes, self._layout, self._salt = settings.engine, settings.layout, tenant.encode()
        if settings.model == "tiny":
            shrink_limits()
        else:
            Worker.real_groups = self._layout.groups
        self._entries = _record_entries()
        if is_async := settings.scheduling == "async":
            require_async_scheduling()
        self._delays = AdmissionDelays()
        self._llm = start_llm(
            model,
            self._layout.blocks,
            settings.shards,
            worker_cls="combinations.worker.Worker",
            kv_transfer_config=transfer,
            async_scheduling=is_async,
            scheduling_policy=settings.policy,
            enable_prefix_caching=True,
            max_model_len=settings.tokens_max,
            max_num_seqs=sizes.requests_max,
            max_num_batched_tokens=sizes.step_tokens,
        )
        self._core = core = self._llm.llm_engine.engine_core.engine_core
        self._scheduler, self._worker = core.scheduler, core.model_executor.driver_worker.worker
        link = Conditions(link_gb_per_s=sizes.link_gb_per_s, short_outputs=True)
        self._worker.attach(core.scheduler, VirtualTime(), link)
        self._worker.until_s = math.inf
        self._transfers, self._counts = self._worker.transfers, self._worker.counts
        self._ours = self._transfers.scheduler._scheduler
        self._pool = core.scheduler.kv_cache_manager.block_pool
        self._delays.watch(core.scheduler.kv_cache_manager)
        schedule = core.scheduler.schedule
        core.scheduler.schedule = lambda *arguments: self._checked(schedule(*arguments))
        self._open, self._alive, self._sent_saves = {}, weakref.WeakSet(), set()
        self._active_at = 0, time.monotonic()
        self._timers = []
        self._check_layout()
        assert (core.batch_queue is not None) == is_async
        assert self._ours._keys.shards(self._ours._layers.groups[0]) == settings.shards

    def _check_layout(self):
        end = 100 * self._layout.block_tokens
        for wanted, group in zip(self._layout.groups, self._ours._layers.groups, strict=True):
            assert group.block_tokens == wanted.block_tokens
            assert group.skipped(end) == (end - wanted.window + 1 if wanted.window else 0)

    def run(self, arrivals, aborts, steps):
        faulthandler.dump_traceback_later(PATIENCE_S, exit=True)  # A step may never return.
        for turn in arrivals:
            self._add(turn)
        for name in aborts:
            self._core.abort_requests([self._open.pop(name).request_id])
        responses = []
        while steps and self._has_work:
            steps -= 1
            for outputs in (self._core.step_fn()[0] or {}).values():
                responses += [self._response(each) for each in outputs.outputs if each.finished]
        faulthandler.cancel_dump_traceback_later()
        return Progress(
            responses,
            open=list(self._open),
            loading=list(self._transfers.loads),
            is_saving=bool(self._transfers.saves),
            is_busy=self._has_work or not self._transfers.are_idle(),
            is_exclusive=self._ours.ageing.policy.is_exclusive,
        )

    @property
    def _has_work(self):
        return bool(self._scheduler.has_requests() or self._core.batch_queue)

    def _add(self, turn):
        text = turn.prompt + turn.answer
        hashes, each = self._layout.hashes(text), self._layout.hash_tokens
        # Some requests end at their limit, which an asynchronous scheduler foresees.
        spare_tokens = 0 if len(turn.answer) == 1 or len(text) % 2 else 500
        request = self._open[turn.name] = Request(
            request_id=turn.name,
            prompt_token_ids=[TOKEN] * len(turn.prompt),
            sampling_params=vllm.SamplingParams(
                max_tokens=len(turn.answer) + spare_tokens,
                stop_token_ids=[STOP_TOKEN],
                detokenize=False,
                extra_args=turn.params and {"kv_transfer_params": turn.params},
            ),
            pooling_params=None,
            priority=turn.priority,
            block_hasher=lambda r: hashes[len(r.block_hashes) : r.num_tokens // each],
        )
        request.contents, request.end = (
            self._layout.hashes(text, self._salt) if self._salt else hashes,
            len(text),
        )
        request.hit_tokens = None
        self._alive.add(request)
        self._core.add_request(*self._core.preprocess_add_request(request))

    def _response(self, output):
        request = self._open.pop(output.request_id)
        assert request.num_tokens == request.end, f"a request has ended as {request.status.name}"
        self._counts.update(
            requests=1, prompt_tokens=request.num_prompt_tokens, hit_tokens=request.hit_tokens
        )
        return Response(request.request_id, request.hit_tokens, output.kv_transfer_params)

    def _checked(self, step):
        counts, now = self._counts, time.monotonic()
        counts.update(steps=1, preemptions=len(step.preempted_req_ids or ()))
        self._sent_saves.update(save.job for save in plan_of(step.kv_connector_metadata).saves)
        self._sent_saves.intersection_update(self._ours._held_blocks.jobs)
        is_delayed, self._delays.count = self._delays.count > 0, 0
        # A write-back may be queued behind its request's last save.
        writes_back = self._ours._in_flight_saves.write_back_blocks and self._sent_saves
        counts["delays"] += is_delayed
        counts["endless_delays"] += is_delayed and not (writes_back or self._scheduler.running)
        if step.total_num_scheduled_tokens or self._transfers.are_awaited:
            self._active_at = counts["steps"], now
        elif counts["steps"] > self._active_at[0] + HANG_STEPS:
            cause = "p2pkv delays an admission" if is_delayed else "vLLM admits nothing"
            assert now < self._active_at[1] + HANG_S, f"hang: {cause}; {self.describe()}"
            time.sleep(0.01)
        return step

    def describe(self):
        states = Counter(request.status.name for request in self._open.values())
        return f"{self._pool.get_num_free_blocks()} blocks are free; requests: {dict(states)}"

    # -- events

    def hold_loads(self):
        self._transfers.holds_loads = True

    def release_transfers(self):
        self._transfers.release_all()

    def reset(self, clears_store):
        self._transfers.release_all()  # The connector waits only for what its threads have.
        self._counts["preemptions"] -= len(self._scheduler.running)
        is_reset = self._core.reset_prefix_cache(True, clears_store)
        # vLLM's own offloading failed an assertion if it reloaded a request that a reset preempted.
        if is_reset and not clears_store and vllm.__version_tuple__[:2] < (0, 36):
            self._reset_other_connectors()
        return is_reset

    def _reset_other_connectors(self):
        for member in getattr(self._scheduler.connector, "sub_connectors", ()):
            if member is not self._transfers.scheduler:
                member.reset_cache()

    # -- the checks of hits

    def wait_patiently(self):
        """From now on, a busy machine causes no timeout, no save backlog and no expiry."""
        saver, entries = self._transfers.saver, self._ours._lookups._placer._entries
        timers = [(saver, "_behind_s"), (policy, "SLOW_MIN_S")]
        if entries._ttl_s:
            timers += [(saver._options, "ttl_s"), (entries, "_ttl_s")]
        for cache in self._transfers.caches:
            timers += [(cache.config, name) for name in TIMEOUTS]
        self._timers = [(owner, name, getattr(owner, name)) for owner, name in timers]
        for owner, name in timers:
            _set(owner, name, 10 * PATIENCE_S if "ttl" in name else PATIENCE_S)

    def restore_timers(self):
        for timer in self._timers:
            _set(*timer)

    def sent_entries(self, names):
        return [(key, value) for key, value in self._entries if key.partition(b"}")[2] in names]

    def has_open_breakers(self):
        return any(cache.calls.health.failing for cache in self._transfers.caches)

    def uses_shared_memory(self):
        return bool(self._transfers.worker._cache.client.router.published)

    def clear_own_caches(self):
        self._reset_other_connectors()
        assert self._core.reset_prefix_cache()

    def leaks(self):
        """Returns what an idle engine still holds."""
        ours, transfers = self._ours, self._transfers
        collect_garbage()
        held = {
            "GPU blocks": self._layout.blocks - self._pool.get_num_free_blocks(),
            "references to blocks": sum(abs(b.ref_cnt) for b in self._pool.blocks if not b.is_null),
            "reserved blocks": self._scheduler._inflight_prefill_reserved_blocks(),
            "requests": len(
                {each.request_id for each in self._alive} - self._offloading_requests()
            ),
            "loads": len(transfers.loader._queued) + len(transfers.loader._finished),
            "saves": len(transfers.saver._in_flight) + len(ours._held_blocks.jobs),
            "write-backs": len(ours.ageing.write_backs._in_flight) + len(ours.ageing._ended),
            "lookups": len(ours._lookups._running),
        }
        return {name: count for name, count in held.items() if count}

    def _offloading_requests(self):
        """Returns the finished requests that vLLM's offloading keeps until it has room for them."""
        members = getattr(self._scheduler.connector, "sub_connectors", ())
        schedulers = (getattr(member, "connector_scheduler", None) for member in members)
        return set().union(*(getattr(each, "_draining_req_ids", ()) for each in schedulers))

    def counts(self):
        self._counts.update(self._transfers.take_counts())
        return self._counts
