"""Runs the linker's part of each scheduler step, and follows requests through SGLang.

All ranks run this alike. What only one rank knows, such as the end of its copy or the leader's
lookup, changes the tree only after the ranks have exchanged it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple, TypeVar

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.blocks.layer_groups import LayerGroups
from p2pkv.adapters.blocks.plans import LOG, Run, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.sglang.engine import Engine, EngineState
from p2pkv.adapters.sglang.linker.admission import LOADS_MAX, Candidate, QueueAdmission, tracked_of
from p2pkv.adapters.sglang.linker.conversations import Conversation
from p2pkv.adapters.sglang.linker.copies import Copies
from p2pkv.adapters.sglang.linker.leader import Leader
from p2pkv.adapters.sglang.linker.ranks import Ranks
from p2pkv.adapters.sglang.linker.records import LoadVerdict, Mode, RankReport, Save, Tracked
from p2pkv.adapters.sglang.linker.saving import TreeSaver
from p2pkv.adapters.sglang.linker.tree import Slots, Tree

log = logs.logger(LOG)

T = TypeVar("T")

POLL_S = 0.0005
"""A scheduler that has nothing to run sleeps this long, since its loop would hold the GIL."""
TEMPLATE_TOKENS = 16
"""A chat template may replace this many of a prompt's last tokens in the next turn."""


class LinkerParts(NamedTuple):
    scheduler: Any
    engine: Engine
    cache: Cache
    ranks: Ranks
    tree: Tree
    layers: LayerGroups
    copies: Copies
    tally: Tally
    leader: Leader | None
    """None on the other ranks."""
    rename: Callable[[Sequence[EngineState]], Fingerprint | None]
    """Returns the fingerprint for the states of all ranks, or None while it is unknown."""


class Steps:
    def __init__(self, parts: LinkerParts) -> None:
        self._parts, self._tree, self._ranks = parts, parts.tree, parts.ranks
        self._linked = parts.tree.cache.linker
        self._begin_load = type(self._linked).prefetch
        self.admission = QueueAdmission(parts.scheduler, parts.tree, parts.layers)
        self.saving = TreeSaver(parts.tree, parts.ranks.count, parts.tally, self._save_ended)
        self._states = [EngineState(None, loads=False, saves=False)] * parts.ranks.count
        self._fingerprint: Fingerprint | None = None
        self._loads = self._saves = False
        self._candidates: list[Candidate] = []
        self.offer: tuple[Any, LoadVerdict] | None = None
        """The request whose load SGLang is beginning."""

    def _lead(self, decide: Callable[[Leader], T], otherwise: T) -> T:
        """Returns a decision of the leader. An error must not keep it from the next exchange."""
        try:
            return decide(self._parts.leader) if self._parts.leader else otherwise
        except Exception:
            log.exception("a request goes without the store")
            return otherwise

    # -- a step

    def step(self) -> None:
        """Runs before SGLang tries to admit requests."""
        self.poll(serves=True)
        earlier = self._candidates
        if self._parts.scheduler.disaggregation_mode.name != "DECODE":
            try:
                self._prepare_requests()
            finally:
                self.admission.release()
        if earlier:
            for tracked in {c.tracked for c in earlier} - {c.tracked for c in self._candidates}:
                self._lead(partial(Leader.passed_over, tracked=tracked), None)
        is_waiting = self._candidates or self.saving.is_busy
        if (
            is_waiting
            and not self.admission.allows_any
            and self._parts.scheduler.last_batch is None
        ):
            self._parts.copies.begin()
            time.sleep(POLL_S)

    def launched(self) -> None:
        self._parts.copies.begin()

    def poll(self, *, serves: bool = False) -> None:
        """Ends the transfers that all ranks have finished, and shares the leader's news."""
        self._parts.copies.begin()  # The last step may have launched no batch.
        self._parts.copies.finish_loads()
        self._linked.check_prefetch_events()
        reports = self._ranks.exchange(self._report(serves))
        if not any(reports):
            return
        if (first := reports[0]) and first.mode:
            self.saving.switch(first.mode)
            if first.mode.is_stalled:
                self._parts.copies.cancel(self.saving.jobs)
        for recalled in first.recalled if first else ():
            self.saving.recall(recalled)
        for done in (report.done for report in reports if report and report.done):
            self.saving.reported(done)
            if done.path:
                self._parts.cache.usage.describe(**done.path._asdict())
            for pages, size, seconds, local in done.loads if self._parts.leader else ():
                self._parts.cache.pace.loaded(pages, size, seconds, clock.monotonic(), local)
                self._parts.cache.savings.spent(seconds / self._ranks.count)
        if any(report and report.state for report in reports):
            pairs = zip(reports, self._states, strict=True)
            self._follow([(report and report.state) or old for report, old in pairs])

    def _report(self, serves: bool) -> RankReport | None:
        state, done = self._parts.engine.state, self._parts.copies.take_done()
        report = RankReport(None if state == self._states[self._ranks.own] else state, done)
        if self._fingerprint:
            report = self._lead(partial(self._add_news, report, serves), report)
        return report if any(report) else None

    def _add_news(self, report: RankReport, serves: bool, leader: Leader) -> RankReport:
        leader.begin_step()
        now, saving = clock.monotonic(), self.saving
        if is_stalled := saving.is_slow(self._parts.cache.pace.measured_s, now):
            leader.policy.write_back_failed()
        is_exclusive = leader.policy.is_exclusive
        mode = Mode(is_exclusive, is_exclusive and leader.toucher.has_disk, is_stalled)
        recalled = []
        if serves and leader.holder.recalls.accepted:
            digest, page = leader.keys.digest, self._tree.page
            recalled = leader.holder.take_due(saving.conversations, digest, page, now)
        return report._replace(mode=None if mode == saving.mode else mode, recalled=tuple(recalled))

    def _follow(self, states: list[EngineState]) -> None:
        """Applies a change of some rank's weights, or of what it may load and save."""
        before, self._states = self._fingerprint, states
        self._fingerprint = self._parts.rename(states)
        self._loads = bool(self._fingerprint) and all(state.loads for state in states)
        self._saves = bool(self._fingerprint) and all(state.saves for state in states)
        if self._fingerprint != before or not self._saves:
            self.saving.forget()

    # -- waiting requests

    def _prepare_requests(self) -> None:
        saving, admission = self.saving, self.admission
        locked = saving.locked[0] if saving.has_locks else 0
        for tracked in self._with_ended_loads():
            admission.advance_sharers(tracked)
        candidates = self._candidates = admission.candidates(locked)
        for tracked in self._with_ended_loads():
            self._load_ended(tracked)
        saving.lock_due()
        if saving.conversations.are_any_dirty or saving.has_locks:
            saving.make_room(admission.wanted(candidates))
        asking = [each.tracked for each in candidates if self._needs_lookup(each.tracked)]
        verdicts: dict[Tracked, LoadVerdict | None] = {}
        if asking or saving.unplanned:
            decided, plans = self._ranks.from_leader(partial(self._decide, asking))
            verdicts = dict(zip(asking, decided, strict=True))
            self._start_saves(plans)
        if candidates:
            self._apply(candidates, verdicts)

    def _with_ended_loads(self) -> list[Tracked]:
        loading = (each.tracked for each in self._candidates if each.tracked.loading)
        return [t for t in loading if t.request.cache_request_handle not in self._linked.prefetches]

    def _needs_lookup(self, tracked: Tracked) -> bool:
        if not (self._loads and tracked.hashes) or tracked.loading or tracked.loads == LOADS_MAX:
            return False
        own = tracked.request.prefix_len // self._tree.page
        return not tracked.loaded or own < tracked.loaded.stop

    def _decide(
        self, asking: Sequence[Tracked]
    ) -> tuple[list[LoadVerdict | None], list[list[Transfer]]]:
        plans = self._plans()
        return list(map(self._verdict, asking)), plans

    def _verdict(self, tracked: Tracked) -> LoadVerdict | None:
        without_store: LoadVerdict | None = LoadVerdict()
        own, running = tracked.request.prefix_len, len(self._parts.scheduler.running_batch.reqs)
        decide = partial(Leader.verdict, tracked=tracked, own=own, running=running)
        return self._lead(decide, without_store)

    def _apply(
        self, candidates: list[Candidate], verdicts: dict[Tracked, LoadVerdict | None]
    ) -> None:
        """Starts the loads that have room, and allows the requests that need none."""
        free, saving = self._tree.free(), self.saving
        # Without write-backs in flight, running requests must still find their next pages free.
        awaited = len(free) if any(saving.freeing) else int(self.admission.is_running)
        if saving.mode.is_stalled or not (saving.conversations.are_any_dirty or saving.has_locks):
            awaited = 0
        is_any_held = saving.has_locks or bool(self._linked.prefetches)
        for tracked, fits, total in candidates:
            verdict = verdicts.get(tracked, LoadVerdict())
            has_room = all(total[pool] <= free[pool] for pool in range(awaited))
            if (
                verdict is None
                or tracked.loading
                or not has_room
                or (verdict.load and fits and self._awaits_load(tracked, verdict, is_any_held))
            ):
                is_any_held = True
            # SGLang rejects a request that does not fit, or preempts others for it. It knows
            # nothing of the memory that is promised to held requests, or that transfers will free.
            elif fits or not (is_any_held or self._keeps_hit(verdict)):
                tracked.fork = verdict.fork or tracked.fork
                self.admission.allow(tracked.request)

    def _keeps_hit(self, verdict: LoadVerdict) -> bool:
        return bool(verdict.load) and not self._parts.scheduler.enable_priority_preemption

    def _awaits_load(self, tracked: Tracked, verdict: LoadVerdict, is_any_held: bool) -> bool:
        """Has SGLang allocate the slots of a hit. Returns False if the request goes without."""
        if not self.admission.can_load(len(verdict.pages)):
            return is_any_held or self.admission.is_running
        self.offer = tracked.request, verdict
        try:
            self._begin_load(self._linked, tracked.request)
        finally:
            self.offer = None
        if tracked.request.cache_request_handle not in self._linked.prefetches:
            return False
        self._parts.engine.note_load()
        tracked.loads, tracked.loading, tracked.fork = (
            tracked.loads + 1,
            verdict.pages,
            verdict.fork,
        )
        self._lead(partial(Leader.load_began, tracked=tracked), None)
        return True

    def offered_pages(self) -> int:
        """Returns the length of the hit whose load SGLang is beginning."""
        if self.offer is None:
            return 0
        request, verdict = self.offer
        is_current = request.prefix_len == verdict.pages.start * self._tree.page
        return len(verdict.pages) if is_current else 0

    def load_into(self, slots: Sequence[tuple[int, int, Any]]) -> Future[bool] | None:
        """Starts that load. ``slots`` has the group, the number of pages and their slots."""
        if not (self.offer and self._fingerprint and (load := self.offer[1].load)):
            return None
        end = self.offer[1].pages.stop
        targets = [Slots(group, range(end - pages, end), at) for group, pages, at in slots]
        return self._parts.copies.load(self._fingerprint, load, targets)

    def _load_ended(self, tracked: Tracked) -> None:
        pages, tracked.loading = tracked.loading, range(0)
        if tracked.request.prefix_len < pages.stop * self._tree.page:
            self._lead(partial(Leader.load_failed, tracked=tracked), None)
            return
        tracked.loaded = pages
        is_exclusive = self._defers(tracked.request) and self._saves
        note = partial(Leader.loaded, tracked=tracked, pages=pages, is_exclusive=is_exclusive)
        blocks = self._lead(note, None)
        if is_exclusive and (added := self._add_conversation(tracked)):
            added[0].blocks = blocks  # It needs a write-back even if the request is aborted.

    # -- running requests

    def started(self, request: Any) -> None:
        if (tracked := tracked_of(request)).has_started:
            return
        tracked.has_started = True
        own = tracked.loaded.start * self._tree.page if tracked.loaded else request.prefix_len
        self.admission.started(len(request.full_untruncated_fill_ids) - own)
        if not request.retracted_stain:
            self._lead(partial(Leader.count_prompt, tracked=tracked), None)
        if self._fingerprint and tracked.hashes:
            self._lead(partial(Leader.started, tracked=tracked, cached=request.prefix_len), None)

    def inserted(self, request: Any) -> None:
        """Notes that SGLang has added a request's pages to its tree."""
        tracked, mode = tracked_of(request), self.saving.mode
        if request.skip_radix_cache_insert or not (added := self._add_conversation(tracked)):
            return
        conversation, outdated = added
        place = partial(Leader.place, tracked=tracked, conversation=conversation, outdated=outdated)
        new, end = self._lead(place, list[int]()), len(conversation.hashes)
        pages = range(end if mode.has_disk or not self._defers(request) else 0)
        if pages or not self._parts.layers.plain:
            new = new if pages else []
            hints = request.kv_hints if request.finished() else None
            self.saving.queue(Save(conversation, pages, [end], False, new, tracked.lead, hints))

    def _defers(self, request: Any) -> bool:
        """Returns True if a request's pages are left to a write-back. A hint may pin them."""
        return self.saving.mode.is_exclusive and request.kv_hints is None

    def _add_conversation(self, tracked: Tracked) -> tuple[Conversation, list[int]] | None:
        request, tree = tracked.request, self._tree
        if not (self._saves and (path := tree.path_to(request.last_node))):
            return None
        hashes = tree.hashes_on(path)
        tracked.is_dirty |= self._defers(request)
        anchor = min(
            len(hashes), max(0, len(request.origin_input_ids) - TEMPLATE_TOKENS) // tree.page
        )
        new = Conversation(path[-1].node_id, hashes, anchor, tracked.is_dirty)
        new.checkpoints = [] if self._parts.layers.plain else [len(hashes)]
        return new, self.saving.conversations.add(new, [node.node_id for node in path])

    # -- saves

    def _plans(self, before: Run | None = None) -> list[list[Transfer]]:
        plan = partial(Leader.plan, before=before)
        return [self._lead(partial(plan, save=save), []) for save in self.saving.unplanned]

    def _start_saves(self, plans: Sequence[list[Transfer]]) -> None:
        if plans:
            assert self._fingerprint
            self.saving.start(plans, partial(self._parts.copies.save, self._fingerprint))

    def _save_ended(self, save: Save, has_failed: bool) -> None:
        self._lead(partial(Leader.saved, save=save, has_failed=has_failed), None)

    # -- outside of steps

    @property
    def has_transfers(self) -> bool:
        return self.saving.has_locks or bool(self._linked.prefetches)

    def settle(self, deadline: float = float("inf")) -> bool:
        """Waits until no transfer is in flight, and returns True. At the ``deadline``, it cancels
        the saves, whose last copies it still awaits, and returns False."""
        is_late = False
        while self.has_transfers:
            if not is_late and self._ranks.from_leader(lambda: time.monotonic() > deadline):
                is_late = True
                self._parts.copies.cancel(self.saving.jobs)
            time.sleep(POLL_S)
            self.poll()
        return not is_late

    def drain(self, seconds: float) -> None:
        """Completes the saves that are due, and all transfers. SGLang is busy until then."""
        self.poll()
        self.saving.lock_due()
        self._start_saves(self._ranks.from_leader(self._plans))
        self.settle(time.monotonic() + seconds)

    def lacks_locked_memory(self, demand: Any) -> bool:
        """Returns True if an allocation would fail while transfers hold memory."""
        return self.has_transfers and self._tree.lacks(demand)

    def flush(self, seconds: float) -> None:
        """Writes back the newest conversations that fit into the store, for about this long."""
        deadline, saving = time.monotonic() + seconds, self.saving
        self.drain(seconds)
        share = self._ranks.from_leader(lambda: self._lead(lambda own: own.toucher.capacity, 0.0))
        room, written = share * self._tree.sizes[0] / self._tree.page, set[bytes]()
        before: Run | None = None
        for conversation in saving.conversations.newest_first():
            if not self.settle(deadline) or self._ranks.from_leader(
                lambda: time.monotonic() > deadline
            ):
                return
            written.update(conversation.hashes)
            if len(written) > room and before:
                break
            if conversation.is_dirty:
                saving.queue(saving.write_back(conversation))
                saving.lock_due()
                plans = self._ranks.from_leader(partial(self._plans, before))
                self._start_saves(plans)
                if plans and plans[0]:
                    last = plans[0][0].runs[-1]
                    before = last._replace(hashes=last.hashes[-1:])
        self.settle(deadline)

    def forget(self) -> None:
        """Notes that SGLang is about to clear its tree."""
        self.settle()
        self.saving.forget()
        self._lead(Leader.forget, None)
