"""An engine's process with the connector, which checks every step of vLLM's core. Needs vLLM."""

import sys
import time
import weakref
from collections import Counter
from gc import collect as collect_garbage  # ``vllm_stand_ins`` disables ``gc.collect``.
from types import SimpleNamespace

import msgspec
import vllm
from lib.playback.mail import Mail
from lib.playback.timing import ON_VIRTUAL_TIME
from vllm.v1.core.kv_cache_manager import KVCacheManager

from combinations import plain_engine
from combinations.fleet import PATIENCE_S
from combinations.oracle import Offloading, Oracle, Texts
from combinations.recorder import Recorder, record_entries
from combinations.shadow import Violations
from combinations.worker import plan_of
from p2pkv import clock
from p2pkv.adapters.exclusive import policy

HANG_STEPS, HANG_S = 300, 3.0
"""An engine hangs if it has computed nothing for this many steps and seconds, although it has
requests and no job is in flight. That outlasts ``handover_timeout_s``, the longest timer."""
TIME_SCALE = 0.1
"""A step of the playback stands for ten, but here it computes a single token."""
RECALLS, RECALL_WAIT_S = "p2pkv.adapters.exclusive.recalls", 0.5
"""Earlier releases lack this module."""
TIMEOUTS = "lookup_timeout_s", "transfer_timeout_s", "probe_timeout_s"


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


def _negate_weights(worker):
    for weights in worker.model_runner.model.parameters():
        weights.data.neg_()


class Clock:
    """The connector's clock. It follows the real time or the engine's, and never goes back."""

    def __init__(self):
        self._read, self._offset = clock.monotonic, 0
        own = SimpleNamespace(**vars(clock) | {"monotonic": lambda: self._read() + self._offset})
        for name, module in list(sys.modules.items()):
            if name.startswith(ON_VIRTUAL_TIME) and vars(module).get("clock") is clock:
                module.clock = own

    def follow(self, read):
        self._read, self._offset = read, self._read() + self._offset - read()


class Engine(plain_engine.Engine):
    def __init__(self, model, settings, tenant, transfer):
        self._entries, self._delays = record_entries(), AdmissionDelays()
        self._sent_swaps = set()
        super().__init__(model, settings, settings.layout.blocks, tenant, transfer)
        scheduler, self._clock = self._scheduler, Clock()
        self._ours = self._transfers.scheduler._scheduler
        self._delays.watch(scheduler.kv_cache_manager)
        self._recorder = Recorder(scheduler, self._transfers.scheduler, settings)
        self._mail = Mail(self._transfers.scheduler)
        self._recalls = getattr(self._transfers.scheduler, "_recalls", None)
        if self._recalls:  # Without a model, computing would take forever.
            sys.modules[RECALLS].WAIT_MAX_S = RECALL_WAIT_S
        schedule = scheduler.schedule

        def schedule_and_check(*arguments):
            self._recorder.before_step()
            self._recorder.after_step(step := schedule(*arguments))
            return self._checked(step)

        scheduler.schedule = schedule_and_check
        self._alive, self._sent_saves = weakref.WeakSet(), set()
        self._active_at = 0, time.monotonic()
        self._timers = []
        self._texts = Texts(self._layout)
        self._violations = self._worker.violations = Violations()
        self._add_oracle(self._transfers)
        if settings.connector == "multi":
            Offloading(self._worker.oracles[0].shadow)
        self._check_layout()
        assert (
            self._ours._context.keys.shards(self._ours._context.layers.groups[0]) == settings.shards
        )

    def _add_oracle(self, transfers):
        oracle = Oracle(self._scheduler, transfers.worker._worker, self._texts, self._violations)
        self._worker.oracles = *self._worker.oracles, oracle

    def violations(self):
        return self._violations.lines()

    def checked(self):
        """Returns how many transfers of each kind the first rank's oracle has checked."""
        return self._worker.oracles[0].counts + Counter(preemptions=self._counts["preemptions"])

    def _check_layout(self):
        end = 100 * self._layout.block_tokens
        for wanted, group in zip(
            self._layout.groups, self._ours._context.layers.groups, strict=True
        ):
            assert group.block_tokens == wanted.block_tokens
            assert group.skipped(end) == (end - wanted.window + 1 if wanted.window else 0)

    def run(self, arrivals, aborts, steps):
        progress, transfers = super().run(arrivals, aborts, steps), self._transfers
        transfers.settle()
        missed, self._recorder.missed = self._recorder.missed, []
        recalls = self._recalls and self._recalls.recalls
        return progress._replace(
            is_recalling=bool(recalls and (recalls.accepted or recalls._in_flight)),
            has_posted=self._mail.take_posted(),
            missed=missed,
            loading=list(transfers.loads),
            is_saving=bool(transfers.saves),
            is_busy=progress.is_busy or not transfers.are_idle(),
            is_exclusive=self._ours.caching.is_exclusive,
        )

    def deliver_mail(self):
        self._mail.deliver()
        self._transfers.settle()

    def in_gpu(self, text):
        return self._recorder.in_gpu(text).gpu

    def _add(self, turn):
        super()._add(turn)
        self._alive.add(request := self._open[turn.name])
        request.numbers = self._texts.add(turn.prompt + turn.answer)
        self._transfers.settle()

    def _response(self, output):
        self._recorder.answered(self._open[output.request_id])
        return super()._response(output)

    def _checked(self, step):
        counts, now = self._counts, time.monotonic()
        counts.update(steps=1, preemptions=len(step.preempted_req_ids or ()))
        plan = plan_of(step.kv_connector_metadata)
        self._sent_saves.update(save.job for save in plan.saves)
        self._sent_swaps.update(load.swap.write_back.job for load in plan.loads if load.swap)
        for sent in self._sent_saves, self._sent_swaps:
            sent.intersection_update(self._ours._context.held_blocks.jobs)
        is_delayed, self._delays.count = self._delays.count > 0, 0
        # A write-back may be queued behind its request's last save.
        writes_back = self._ours._saves.in_flight.write_back_blocks and self._sent_saves
        writes_back = writes_back or self._sent_swaps  # A swap pins no block.
        counts["delays"] += is_delayed
        counts["endless_delays"] += is_delayed and not (writes_back or self._scheduler.running)
        if step.total_num_scheduled_tokens or self._transfers.are_awaited:
            self._active_at = counts["steps"], now
        elif counts["steps"] > self._active_at[0] + HANG_STEPS:
            cause = "p2pkv delays an admission" if is_delayed else "vLLM admits nothing"
            assert now < self._active_at[1] + HANG_S, f"hang: {cause}; {self.describe()}"
            time.sleep(0.01)
        return step

    # -- events

    def hold_loads(self):
        self._transfers.holds_loads = True

    def release_transfers(self):
        self._transfers.release_all()

    def may_reset(self):
        """vLLM fails a reset while a request holds blocks for a load of its own offloading. That
        request may have been aborted, or wait for more blocks."""
        scheduler = self._scheduler
        blocks_of = scheduler.kv_cache_manager.get_block_ids
        idle = (name for name, each in scheduler.requests.items() if each.status.name != "RUNNING")
        return all(name in self._ours._hits.loads._loads for name in idle if any(blocks_of(name)))

    def reset(self, clears_store):
        self._transfers.release_all()  # The connector waits only for what its threads have.
        self._counts["preemptions"] -= len(self._scheduler.running)
        is_reset = self._core.reset_prefix_cache(True, clears_store)
        # vLLM's own offloading failed an assertion if it reloaded a request that a reset preempted.
        if is_reset and not clears_store and vllm.__version_tuple__[:2] < (0, 36):
            self._reset_other_connectors()
        return is_reset

    def pause(self):
        self._core.pause_scheduler(mode="keep", clear_cache=False)

    def resume(self):
        self._core.resume_scheduler()

    def negate_weights(self):
        """Updates the weights as a trainer does. A second call restores them."""
        self._transfers.release_all()
        self._core.collective_rpc(_negate_weights)
        self._salt = self._salt[:-1] if self._salt.endswith(b"-") else self._salt + b"-"
        self._counts["preemptions"] -= len(self._scheduler.running)
        assert self._core.reset_prefix_cache(True, False)
        self._reset_other_connectors()
        for request in self._open.values():
            request.contents = self._layout.hashes(
                request.turn.prompt + request.turn.answer, self._salt
            )

    def key_prefix(self):
        return self._ours.prefix

    def _reset_other_connectors(self):
        for member in getattr(self._scheduler.connector, "sub_connectors", ()):
            if member is not self._transfers.scheduler:
                member.reset_cache()

    # -- the checks of hits

    def wait_patiently(self):
        """From now on, a busy machine causes no timeout, no save backlog and no expiry."""
        saver, entries = self._transfers.saver, self._ours._context.lookups._placer._entries
        timers = [(saver, "_behind_s"), (policy, "SLOW_MIN_S")]
        if self._recalls:
            timers += [(sys.modules[RECALLS], name) for name in ("WAIT_MAX_S", "UNTIMED_WAIT_S")]
        if entries._ttl_s:
            timers += [(saver._options, "ttl_s"), (entries, "_ttl_s")]
        for cache in self._transfers.caches:
            timers += [(cache.config, name) for name in TIMEOUTS]
        self._timers = [(owner, name, getattr(owner, name)) for owner, name in timers]
        for owner, name in timers:
            _set(owner, name, 10 * PATIENCE_S if "ttl" in name else PATIENCE_S)

    def use_virtual_time(self):
        """From now on, the machine's speed affects no decision, and admissions are recorded."""
        self.wait_patiently()
        lookups = self._ours._context.lookups
        self._timers.append((lookups, "_wait_s", lookups._wait_s))
        lookups._wait_s = lookups._wait_left_s = PATIENCE_S
        self._clock.follow(lambda: clock.seconds(self._time.now_s * TIME_SCALE))
        self._transfers.settles = self._recorder.is_on = True
        self._mail.hold()

    def use_real_time(self):
        self._mail.release()
        for timer in self._timers:
            _set(*timer)
        self._ours._context.lookups.end_step()
        self._clock.follow(clock.monotonic)
        self._transfers.settles = self._recorder.is_on = False

    def take_records(self):
        entries, self._entries[:] = self._entries[:], []
        return [*self._recorder.take(), *entries]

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
            "saves": len(transfers.saver._in_flight) + len(ours._context.held_blocks.jobs),
            "write-backs": hasattr(ours.caching, "write_backs")
            and len(ours.caching.write_backs._in_flight),
            "recency updates": len(ours.caching._ended),
            "recalls": self._recalls and len(self._recalls.recalls._in_flight),
            "lookups": len(ours._context.lookups._running),
        }
        return {name: count for name, count in held.items() if count}

    def _offloading_requests(self):
        """Returns the finished requests that vLLM's offloading keeps until it has room for them."""
        members = getattr(self._scheduler.connector, "sub_connectors", ())
        schedulers = (getattr(member, "connector_scheduler", None) for member in members)
        return set().union(*(getattr(each, "_draining_req_ids", ()) for each in schedulers))
