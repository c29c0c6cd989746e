"""The first rank's decisions: what a request loads, the caching mode, and where pages go.

It never blocks on a node. Transfers have positions in place of blocks, so all ranks can use them.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.blocks.hits import Found, LookupQuery
from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups
from p2pkv.adapters.blocks.lookups import Lookups
from p2pkv.adapters.blocks.plans import LOG, RecencyUpdate, Run, Transfer
from p2pkv.adapters.blocks.prompt_accounts import HitAttempt
from p2pkv.adapters.blocks.recalling import RecallRequester
from p2pkv.adapters.blocks.request_blocks import RequestBlocks
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.cost_model import MARGIN_S
from p2pkv.adapters.exclusive.policy import Hit, Policy
from p2pkv.adapters.exclusive.recalls import Outcome
from p2pkv.adapters.exclusive.reporting import NOT_BY_HOST, TURNED_OFF, StateReporter
from p2pkv.adapters.hints.retention import Retention
from p2pkv.adapters.placement.placer import Placer
from p2pkv.adapters.placement.toucher import spans_of
from p2pkv.adapters.reasons import NotLoaded, NotSaved
from p2pkv.adapters.sglang.linker.conversations import Conversation
from p2pkv.adapters.sglang.linker.holding import RecallServer
from p2pkv.adapters.sglang.linker.options import LinkerOptions
from p2pkv.adapters.sglang.linker.records import LeaderRecord, LoadVerdict, Save, Tracked
from p2pkv.protocol.wire import Touching, TouchSpan

log = logs.logger(LOG)

LOOKUP_WAIT_S = 0.002
"""A step waits this long in total for lookups, which is enough for a node on the same host."""
DELAYED_MAX = 4
"""A request waits for a recall at most this many times as long as computing would take."""


def placer_of(cache: Cache, options: LinkerOptions, tally: Tally) -> Placer:
    return Placer(
        cache,
        by_host=options.placement != "hash",
        ttl_s=options.ttl_s,
        repairs=True,
        lost_entries=lambda count: tally.add(entries_failed=count),
    )


class Leader:
    """Set ``keys`` with ``rename`` before any other call. The GPU has ``pool_tokens``."""

    keys: SequenceKeys

    def __init__(
        self,
        cache: Cache,
        placer: Placer,
        holder: RecallServer,
        options: LinkerOptions,
        tally: Tally,
        layers: LayerGroups,
        pool_tokens: int,
    ) -> None:
        self._cache, self._placer, self._tally, self._layers = cache, placer, tally, layers
        self.holder, self.toucher, self._page = holder, placer.toucher, layers.block_tokens
        self._lookups = Lookups(cache, LOOKUP_WAIT_S, tally, placer)
        self._accounts = self._lookups.accounts(layers)
        self._requester = RecallRequester(holder.recalls, layers, cache.pace)
        why = TURNED_OFF if not options.late_saves else "" if placer.by_host else NOT_BY_HOST
        self.policy = Policy(pool_tokens, self._page, why)
        self.policy.capacity = lambda: self.toucher.capacity
        self._reporter = StateReporter(log, cache.usage, tally.count_state)
        self.retention = Retention(cache)
        self._pool_tokens, self._jobs = pool_tokens, itertools.count(1)

    def rename(self, keys: SequenceKeys) -> None:
        self.keys = keys
        self._accounts.history.forget()
        self.forget()

    def forget(self) -> None:
        """Notes that SGLang's cache was cleared, or that its pages have other keys."""
        self._lookups.forget_all(())
        self.policy.reset()

    def close(self) -> None:
        self.holder.mailbox.close()
        self.retention.close()

    def begin_step(self) -> None:
        self._lookups.end_step()
        self.policy.store = self.toucher.store
        if (missed := self.holder.recalls.take_missed()) and self.policy.is_exclusive:
            self.policy.recalls_failed(missed)
        self._reporter.log_change(self.policy)

    # -- a waiting request

    def verdict(self, tracked: Tracked, own: int, running: int) -> LoadVerdict | None:
        """Returns None while the request must wait for its lookup or a recall. SGLang's cache has
        ``own`` of its tokens, and ``running`` requests would pause for its prefill."""
        lead, now, pace = tracked.lead, clock.monotonic(), self._cache.pace
        hashes = tracked.hashes or []
        if self._requester.is_waiting(lead, now):
            return None
        query = LookupQuery(
            tracked.request.rid,
            self.keys,
            hashes,
            len(hashes) * self._page,
            own,
            within_s=pace.budget_s(max(0, len(hashes) - own // self._page)),
            compute_s=pace.budget_s(len(hashes)),
            promised=0,
            hinted_tokens=0,
            asks_all=False,
        )
        self._lookups.renew(lead.lookups, now)
        found = self._lookups.at_turn(lead.lookups, query, now, self._pool_tokens)
        lead.own = min(own, lead.own) if tracked.loads else own
        if found is None and _can_gain_little(lead.lookups.in_flight):
            lead.found = None  # The lookup still tells where the request's pages are stored.
            return LoadVerdict()
        delayed = min(1 + running, DELAYED_MAX)
        if found is None or self._requester.asks(lead, found, own, now, delayed):
            return None
        lead.found = found
        pages = range(own // self._page, self._worth(found, own, now) // self._page)
        fork = min(found.full_prefix // self._page, len(hashes))
        # SGLang keeps one checkpoint of a prefill. That at the prompt's end serves the next turn.
        if fork - max(found.tokens, own) // self._page <= len(hashes) - fork:
            fork = 0
        if pages:  # The write-backs that make room for the hit must not evict it.
            found.blocks.mark_hit(hashes, pages.stop * self._page, own)
        return LoadVerdict(self._load_of(found, pages) if pages else None, pages, fork)

    def _worth(self, found: Found, own: int, now: int) -> int:
        """Returns the end of the tokens that load faster than they are computed."""
        if (pages := (found.tokens - own) // self._page) <= 0:
            return own
        are_local = partial(found.local_blocks, own, found.tokens)
        worth = self._cache.pace.worth_loading(pages, are_local, now)
        # A hybrid model's hit has a checkpoint only at its end.
        return own + worth * self._page if self._layers.plain or worth == pages else own

    def _load_of(self, found: Found, pages: range) -> Transfer:
        runs: list[Run] = []
        for group in self._layers.groups:
            names = self._layers.needed(group, pages.start * self._page, pages.stop * self._page)
            runs += _runs(found.blocks, group, found.question.hashes, names.names)
        job, within_s = next(self._jobs), self._cache.pace.budget_s(len(pages))
        return Transfer(job, f"{self.toucher.engine}/{job}", runs, within_s, length=len(pages))

    def load_began(self, tracked: Tracked) -> None:
        lead, pages = tracked.lead, tracked.loading
        tokens = range(pages.start * self._page, pages.stop * self._page)
        lead.attempt = lead.attempt or HitAttempt(lead.found, lead.recalls, tokens)
        lead.load_began = clock.monotonic()

    @staticmethod
    def _load_ended(lead: LeaderRecord) -> None:
        if lead.attempt:
            lead.attempt.load_ns += clock.monotonic() - lead.load_began

    def loaded(self, tracked: Tracked, pages: range, is_exclusive: bool) -> RequestBlocks:
        """Notes that the GPU has these pages from the store. Returns where they are stored."""
        self._load_ended(tracked.lead)
        lead, page, hashes = tracked.lead, self._page, (tracked.hashes or [])[: pages.stop]
        blocks, own = self._blocks_of(tracked), pages.start * page
        token_s = (self._cache.pace.measured_s or 0) / page
        self._cache.savings.loaded(len(pages) * page, token_s, clock.monotonic())
        is_foreign = bool(blocks.foreign_tokens(own))
        if has_moved := is_foreign and blocks.holder(own):
            blocks.take_over(hashes, own, pages.stop * page)
        if is_exclusive and (has_moved or not is_foreign):
            # Engines that have used these pages earlier can recall them.
            how = Touching.TAKEN if self.holder.mailbox.is_open else Touching.REDUNDANT
            self.toucher.submit(partial(blocks.to_touch, hashes, pages.start, 0, 0, how))
            # Without an own prefix, they may include the checkpoint of a shared one.
            if pages.start and lead.found and not self._layers.plain:
                rows = lead.found.there[1:]
                earlier = [[at for at in pages if row[at]] for row in rows]
                self._give_up(blocks, hashes, earlier, [pages.stop])
        return blocks

    def load_failed(self, tracked: Tracked) -> None:
        self._load_ended(tracked.lead)
        tracked.lead.lookups.forget_results()

    def passed_over(self, tracked: Tracked) -> None:
        """Notes that a request is no longer next in line. It may have been aborted."""
        self._requester.end(tracked.lead)
        if not tracked.has_started:
            self._lookups.cancel_prefetches(tracked.lead.lookups.disk)
            tracked.lead.lookups.forget_results()

    def started(self, tracked: Tracked, cached: int) -> None:
        """Reports that a request runs, with this many tokens from either cache."""
        lead, hashes, pages = tracked.lead, tracked.hashes or [], cached // self._page
        found, own, hit = lead.found, min(lead.own, cached), None
        if found is not None:
            if not tracked.loads:
                self._lookups.cancel_prefetches(lead.lookups.disk)
                self._tally.skip(NotLoaded.SLOWER, max(0, found.tokens - cached) // self._page)
            lead.has_returned = 2 * max(cached, found.blocks.seen_tokens) > len(hashes) * self._page
            hit = self._hit_of(tracked, found, own)
        if asked := found or lead.lookups.in_flight:
            rest = found.outcomes[pages:] if found else [False] * (len(hashes) - pages)
            self._lookups.accept(replace(asked, outcomes=[True] * pages + rest))
            self._lookups.finished(tracked.request.rid)
        self.policy.admitted(hashes, hit, 0, time.time_ns())
        self._reporter.count_request(self.policy)
        if self.policy.may_become_exclusive:
            lead.shared = self.policy.shared_tokens(hashes) // self._page

    def count_prompt(self, tracked: Tracked) -> None:
        """Reports where the tokens of a request that runs for the first time came from."""
        request, lead = tracked.request, tracked.lead
        cached, attempt = request.prefix_len, lead.attempt or HitAttempt(lead.found, lead.recalls)
        forks = request.mamba_branching_seqlen or 0, request.swa_branching_seqlen or 0
        self._accounts.started(
            request.rid,
            tracked.hashes or [],
            attempt,
            clock.monotonic(),
            prompt=len(request.origin_input_ids),
            own=min(cached, attempt.loaded.start) if tracked.loaded else cached,
            cached=cached,
            in_gpu=lambda start: max(start, *forks),
        )

    def _hit_of(self, tracked: Tracked, found: Found, own: int) -> Hit | None:
        outcome = tracked.lead.recalls and tracked.lead.recalls.outcome
        if not found.complete or outcome in (Outcome.REFUSED, Outcome.TIMED_OUT):
            return None  # A holder's own policy counts the misses that it has caused.
        foreign = found.blocks.foreign_tokens(own)
        entry = found.blocks.holder(own) if foreign else None
        return Hit(
            own,
            max(own, min(found.tokens, found.disk.memory_prefix)),
            foreign,
            entry.written_ns if entry else 0,
            recall_failed=outcome is Outcome.UNREACHABLE,
        )

    # -- saves

    def _blocks_of(self, tracked: Tracked) -> RequestBlocks:
        lead = tracked.lead
        lead.found = lead.found or self._lookups.last(lead.lookups)
        if lead.found and lead.found.question.keys is not self.keys:
            lead.found = lead.lookups.blocks = None
        blocks = lead.found.blocks if lead.found else self._lookups.blocks(lead.lookups, self.keys)
        if self.holder.mailbox.is_open:
            blocks.allow_recalls()
        return blocks

    def place(
        self, tracked: Tracked, conversation: Conversation, outdated: Sequence[int]
    ) -> list[int]:
        """Chooses the nodes of a request's new pages, and tells the directory, so that other
        engines can recall them. Returns the pages that the store lacks."""
        lead, hashes, full = tracked.lead, conversation.hashes, self._layers.groups[0]
        blocks = conversation.blocks = self._blocks_of(tracked)
        found, own = lead.found, lead.own // self._page
        there = found.there[0] if found and found.there else ()
        start = (
            lead.placed
            if conversation.is_dirty or (found and found.saves_own)
            else max(lead.placed, own)
        )
        new = [at for at in range(start, len(hashes)) if at >= len(there) or not there[at]]
        if conversation.is_dirty and not lead.placed and any(there[lead.shared : own]):
            self.toucher.submit(
                partial(blocks.to_touch, hashes[:own], lead.shared, 0, 0, Touching.REDUNDANT)
            )
        prompt = len(tracked.request.origin_input_ids) // self._page
        self._accounts.history.add(hashes, min(max(lead.placed, own), len(hashes)), prompt)
        lead.placed = max(lead.placed, len(hashes))
        if found and found.waits_for_own_node:
            self._tally.skip(NotSaved.OWN_NODE_AWAY, len(new))
            self._accounts.history.unsaved.add(hashes[at] for at in new)
            return []
        # Each part gets an entry, so that one stands where this prompt leaves a shared prefix.
        for _, part in itertools.groupby(new, own.__le__):
            blocks.choose_homes(full, hashes, list(part))
        if outdated and conversation.is_dirty:
            names = [self._needed(group, outdated) for group in self._layers.groups[1:]]
            self._give_up(blocks, hashes, names, conversation.checkpoints)
        if tracked.request.finished():
            self.policy.finished(hashes, len(hashes) * self._page)
        return new

    def _needed(self, group: LayerGroup, ends: Sequence[int]) -> list[int]:
        """Returns the pages of the checkpoints at these positions, as ``Tree`` selects them."""
        first = 1 if group in self._layers.windows else 0
        starts = {end: group.skipped(end * self._page) // self._page - first for end in ends}
        return sorted({at for end, start in starts.items() for at in range(max(0, start), end)})

    def _give_up(
        self,
        blocks: RequestBlocks,
        hashes: Sequence[bytes],
        names: Sequence[Sequence[int]],
        kept: Sequence[int],
    ) -> None:
        """Has the store evict these windows and states first, except those of the checkpoints
        ``kept``. Each turn leaves some, and they would push whole conversations out."""
        spans: list[TouchSpan] = []
        for group, own in zip(self._layers.groups[1:], names, strict=True):
            shards = self.keys.chain(group, hashes).shards
            for run in _runs(blocks, group, hashes, sorted({*own} - {*self._needed(group, kept)})):
                spans += spans_of(shards, run.first, run.hashes, run.home, Touching.TAKEN)
        if spans:
            self.toucher.submit(lambda: [spans])

    def plan(self, save: Save, before: Run | None = None) -> list[Transfer]:
        """Returns a transfer for each layer group. The store evicts a write-back's pages just
        ahead of ``before``, if that is given."""
        blocks, hashes, transfers = save.conversation.blocks, save.conversation.hashes, []
        if blocks is None:
            return []
        shards = {group.number: self.keys.shard_numbers(group) for group in self._layers.groups}
        late = RecencyUpdate(Touching.WRITTEN_BACK, self.toucher.engine, shards, before)
        for group, names in zip(self._layers.groups, save.names, strict=True):
            if not save.is_write_back:
                names = blocks.without_home(group, names) if group.number else save.new
            blocks.choose_homes(group, hashes, blocks.without_home(group, names))
            if runs := _runs(blocks, group, hashes, names):
                cost_s = self._cache.pace.measured_s
                recency = late if save.is_write_back else None
                job = next(self._jobs)
                transfers.append(Transfer(job, str(job), runs, None, cost_s, len(hashes), recency))
        return transfers

    def saved(self, save: Save, *, has_failed: bool) -> None:
        """Notes that all ranks have ended a save."""
        conversation = save.conversation
        blocks, hashes = conversation.blocks, conversation.hashes[: save.pages.stop]
        self.holder.answer(save.recall, Outcome.REFUSED if has_failed else Outcome.WRITTEN)
        if has_failed and save.is_write_back:
            self.policy.write_back_failed()
        unsaved = self._accounts.history.unsaved
        (unsaved.add if has_failed else unsaved.remove)(hashes[save.pages.start :])
        if blocks is None or has_failed:
            return
        tokens = len(hashes) * self._page
        self.retention.apply(save.hints, partial(blocks.keys_of_hit, hashes, tokens))
        self._lookups.written.add(hashes[save.pages.start :] if save.is_write_back else hashes[-1:])
        is_stored = save.is_write_back or not conversation.is_dirty
        if not is_stored and save.pages:
            self.toucher.submit(
                partial(blocks.to_touch, hashes, save.lead.shared, 0, 0, Touching.REDUNDANT)
            )
        elif is_stored and not save.is_write_back:
            self.toucher.submit(
                partial(blocks.to_touch, hashes, 0, save.lead.own // self._page, 0, Touching.USED)
            )
        if save.pages and blocks.wants_offers:
            ends = [end * self._page for end in save.checkpoints]
            blocks.offer(hashes, tokens, ends, save.is_write_back or save.lead.has_returned)


def _can_gain_little(searching: Found | None) -> bool:
    """Returns True if a step's wait for a search would take longer than computing all it may
    find."""
    if searching is None or searching.local_tokens is None:
        return False
    query = searching.question
    is_short = query.within_s is not None and query.within_s <= 2 * MARGIN_S
    return is_short and searching.local_tokens <= query.own_tokens


def _runs(
    blocks: RequestBlocks, group: LayerGroup, hashes: Sequence[bytes], names: Sequence[int]
) -> list[Run]:
    return blocks.runs(group, hashes, dict(zip(names, names, strict=True)))
