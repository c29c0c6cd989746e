"""The connector's scheduler, which decides which blocks are loaded and which are saved. Pure.

Of a request there are, in this order: blocks that the engine has itself; blocks that are found in
the store, and loaded; the rest, which is computed, and saved when it is full. A request waits
beside the others while it is looked up and loaded. What fails is computed: a load is tried once.

Keys consist of the fingerprint, which follows the engine's weights, and of the names that
``block_names`` gives to the blocks of a request. Blocks are counted as those of the sequence;
``layer_groups`` tells what that means for each group of layers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from p2pkv.adapters.cache.pace import Pace
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.vllm import hinted, internals, patches
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.identity.sequence_keys import SequenceKeys
from p2pkv.adapters.vllm.layer_groups import LayerGroups
from p2pkv.adapters.vllm.metadata import Run, StepPlan, Transfer
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.request_blocks import RequestBlocks
from p2pkv.adapters.vllm.scheduler.answers import AnswerHistory
from p2pkv.adapters.vllm.scheduler.held_blocks import HeldBlocks
from p2pkv.adapters.vllm.scheduler.loads import LoadsUnderWay
from p2pkv.adapters.vllm.scheduler.lookups import Found, Lookups, Question
from p2pkv.adapters.vllm.scheduler.neighbours import LoadersOf, Neighbour, Proofs
from p2pkv.adapters.vllm.scheduler.prefills import PrefillTimes
from p2pkv.adapters.vllm.scheduler.save_planning import InStore, SavePlanner, TablesOf
from p2pkv.adapters.vllm.scheduler.saving import Saving
from p2pkv.adapters.vllm.scheduler.tracking import (
    Handover,
    State,
    Tables,
    Tracked,
    VllmRequest,
    held,
)
from p2pkv.clock import SECOND_NS

LOAD_MIN_S = 0.25
"""No load is given up sooner: TCP takes about so long to send a lost packet again."""

NO_NAME = b"\0"
"""No block is saved under this name."""

THIS_ENGINE = ":own"
"""The source of offloaded blocks. No proof can name it, since it has a colon."""

FINGERPRINT_PARAM, BLOCKS_PARAM = "p2pkv_fingerprint", "p2pkv_blocks"
"""The entries of ``kv_transfer_params`` by which a producer informs the consumer."""


class Stored(NamedTuple):
    """Blocks of a request, from ``start`` on, that were found or saved."""

    request: VllmRequest
    start: int
    keys: list[tuple[bytes, ...]]
    """Each entry holds the keys of all shards of one block in the first group of layers."""
    local: list[bool]
    """Says for each block whether all of these keys lie on the engine's host."""


class ConnectorScheduler:
    """``now`` is monotonic nanoseconds. Called by one thread."""

    def __init__(
        self,
        lookups: Lookups,
        options: Options,
        layers: LayerGroups,
        keys: Callable[[Fingerprint], SequenceKeys],
        fingerprint: Fingerprint,
        held_blocks: HeldBlocks,
        names: BlockNames,
        pace: Pace,
        *,
        writes: bool = True,
        hands_over: bool = False,
        loaders_of: LoadersOf | None = None,
        proofs: Proofs | None = None,
        refused: Callable[[str, str], None] = lambda request, digest: None,
        recomputes: bool = False,
        caches_prefixes: bool = True,
    ) -> None:
        """Sets up the connector's scheduler.

        ``hands_over`` says that another engine goes on with the requests of this one. Without
        ``loaders_of`` the engine has no other connector. ``refused`` is told of requests whose
        producer has another fingerprint. ``recomputes`` says that a failed load does not fail its
        request, so that a slow one may be given up. ``caches_prefixes`` says that vLLM's prefix
        cache is on.
        """
        self.pace = pace
        self._recomputes = recomputes
        self.prefills = PrefillTimes(pace, layers.block_tokens)
        self._declined_blocks = 0
        self._lookups = lookups
        self._options = options
        self._layers = layers
        self._block = layers.block_tokens
        self._writes = writes
        self._hands_over = hands_over
        self._loaders_of = loaders_of
        self._proofs = proofs or Proofs(names, "", lambda: 0.0)
        self._answers = AnswerHistory()
        self._keys_of = keys
        self._keys = keys(fingerprint)
        self._names = names
        self._held_blocks = held_blocks
        self._saving: Saving[InStore] = Saving(held_blocks)
        self._tracked: dict[str, Tracked] = {}
        """The record of each request, from the first call that names it until ``finished``."""
        self._arrived: list[str] = []
        """These requests came since the last plan."""
        self._admitted: list[tuple[Tracked, int, int, Tables]] = []
        """The requests that were allocated since the last plan, with the blocks that the engine
        had of each, the tokens that it has together with our load, and its tables."""
        self._loads = LoadsUnderWay(layers, shared=caches_prefixes)
        self._unsent: list[Transfer] = []
        """These loads go to the workers with the next plan."""
        self._loaded_tokens = 0
        self._in_store: list[InStore] = []
        self._planner = SavePlanner(layers, self._blocks_of, names, self._saving, pace)
        self._refused = refused

    def move_to(self, fingerprint: Fingerprint) -> None:
        """Uses this fingerprint from now on, and forgets what was known of the former keys."""
        self._keys = self._keys_of(fingerprint)
        self.forget_stored()

    def _track(self, request: VllmRequest) -> Tracked:
        """Returns the request's record, which is made if there is none."""
        tracked = self._tracked.get(request.request_id)
        if tracked is None:
            tracked = self._tracked[request.request_id] = Tracked(request)
        return tracked

    def _allocated(self, name: str) -> Tracked | None:
        """Returns the record of a request that has been given blocks, and has not ended."""
        tracked = self._tracked.get(name)
        return tracked if tracked is not None and tracked.is_allocated else None

    def _blocks_of(self, tracked: Tracked) -> RequestBlocks:
        return self._lookups.blocks(tracked.lookups, self._keys)

    def forget_stored(self) -> None:
        """Forgets what was found or saved so far, since it is no longer in the store."""
        self._lookups.forget_all(tracked.lookups for tracked in self._tracked.values())
        self._saving.forget()
        self._in_store.clear()

    def release_blocks(self) -> None:
        """Releases all held blocks, since the workers have ended all saves without a step to say
        so.
        """
        self._saving.forget()
        self._held_blocks.release_all()

    def cancel_loads(self) -> list[VllmRequest]:
        """Gives up the loads of all waiting requests, once the workers have ended what they began.

        Returns those requests, which the caller makes begin anew. Each load is still reported.
        """
        self._unsent = [load._replace(runs=[]) for load in self._unsent]
        requests = [load.request for load in self._loads.take_all()]
        for request in requests:
            if tracked := self._tracked.get(request.request_id):
                tracked.loaded_at, tracked.load_blocks = -1, []
        return requests

    @property
    def holds_blocks(self) -> bool:
        """Returns True while saves hold blocks, or requests that wait with a load."""
        return self.busy or bool(self._loads)

    @property
    def only_loads(self) -> bool:
        """Returns True if every request that has had its turn waits for its load."""
        return self._loads.hold_up_all(self._tracked.values())

    @property
    def frees_blocks_soon(self) -> bool:
        return self._held_blocks.hold_alone

    @property
    def busy(self) -> bool:
        """Returns True while saves are under way."""
        return bool(self._held_blocks)

    @property
    def prefix(self) -> str:
        """Returns the prefix of all keys with this fingerprint."""
        return self._keys.prefix

    # -- what can be loaded

    def queued(self, request: VllmRequest, fetches: Collection[int] = (), now: int = 0) -> None:
        """Has a new request looked up in the next step, whether or not that gives it its turn.

        That step may tell which blocks the engine has. The ``fetches`` of the request's hints tell
        where a hit ends, and so which window it needs.
        """
        tracked = self._track(request)
        tracked.queued_at = now
        tracked.proof = self._proofs.arrived(request)
        if fetches:
            named = hinted.named_hashes(request.block_hashes, fetches)
            tracked.hinted_tokens = named * self._layers.hash_tokens
        self._arrived.append(request.request_id)

    def _look_ahead(self, tracked: Tracked, own_tokens: int = 0) -> None:
        """Begins a lookup that nobody waits for, which marks blocks and brings them from disk."""
        if (queued_at := tracked.queued_at) is not None:
            question = self._question(tracked, self._names.of(tracked.request), own_tokens)
            if question.hashes:
                self._lookups.queued(tracked.lookups, question, queued_at)

    def _question(self, tracked: Tracked, chain: Sequence[bytes], own_tokens: int) -> Question:
        request = tracked.request
        usable = self._usable(request, chain)
        budget = self._budget_s(request, self._blocks(max(0, usable - own_tokens)))
        promised = min(self._promised(request), usable // self._block)
        hinted_tokens = tracked.hinted_tokens
        tracked.queued_at, tracked.hinted_tokens = None, 0
        # A consumer is promised the engine's own blocks too, so they are asked for.
        return Question(
            request.request_id,
            self._layers,
            self._keys,
            chain,
            usable,
            budget,
            promised,
            own_tokens,
            hinted_tokens,
            asks_all=self._hands_over,
        )

    def matched(self, request: VllmRequest, computed_tokens: int, now: int) -> int | None:
        """Tokens that can be loaded beyond those that the engine has; None: ask again later."""
        tracked, chain = self._track(request), self._names.of(request)
        usable = self._usable(request, chain)
        self._loads.take(request.request_id)  # If it had a load, that has failed as a whole.
        tracked.own_blocks = computed_tokens // self._block
        if not self._may_load(tracked) or computed_tokens >= usable:
            self._look_ahead(tracked, computed_tokens)
            return 0
        question = self._question(tracked, chain, computed_tokens)
        found = self._lookups.found(tracked.lookups, question, now)
        if found is None or self._waits(tracked, found, now):
            return None
        self._ask_for_shared_state(request, found, computed_tokens, usable)
        more = min(found.tokens, usable) - computed_tokens
        if more <= 0 or self._blocks(more) < self._options.load_blocks_min:
            return 0
        if self._loads.should_wait(tracked, computed_tokens, computed_tokens + more):
            return None
        worth = more
        if question.within_s is not None:
            worth = self._worth(found, computed_tokens, more, now)
        tracked.declined_blocks = self._blocks(more) - self._blocks(worth)
        return worth

    def _worth(self, found: Found, own: int, more: int, now: int) -> int:
        """Returns how many of ``more`` tokens load faster than they are computed."""
        blocks = self._blocks(more)

        def are_local() -> list[bool]:
            local = found.blocks.local_blocks(found.question.hashes, own, own + more)
            if self._layers.plain:
                return local
            # The start of such a hit is no hit, so only the fraction that is local counts.
            remote = -(-blocks * local.count(False) // max(1, len(local)))
            return [False] * remote + [True] * (blocks - remote)

        worth = self.pace.worth_loading(blocks, are_local, now)
        return min(more, worth * self._block) if worth >= self._options.load_blocks_min else 0

    def _usable(self, request: VllmRequest, chain: Sequence[bytes]) -> int:
        """Returns the longest hit that the request could have. Its last token must be computed."""
        tokens = min(request.num_tokens - 1, len(chain) * self._layers.hash_tokens)
        return tokens - tokens % self._layers.hit_tokens

    def _blocks(self, tokens: int) -> int:
        return -(-tokens // self._block)

    def _hashes(self, tokens: int) -> int:
        return tokens // self._layers.hash_tokens

    def _ask_for_shared_state(
        self, request: VllmRequest, found: Found, own: int, usable: int
    ) -> None:
        """Has vLLM keep a recurrent state where this prompt parts from a stored one that has none.

        vLLM does the same for prompts that part within its own cache.
        """
        shared = min(found.full_prefix, usable)
        if self._layers.recurrent and self._writes and shared > max(found.tokens, own):
            patches.keep_state_after(request, shared)

    def _budget_s(self, request: VllmRequest, blocks: int) -> float | None:
        """Returns how long a load may take. Blocks that a producer hands over may take any time."""
        return None if self._promised(request) else self.pace.budget_s(blocks)

    def _may_load(self, tracked: Tracked) -> bool:
        request = tracked.request
        if internals.skips_loads(request):
            return False  # prompt_logprobs and pooling need each token's output, which no block has
        if tracked.loaded_at == request.num_preemptions:
            return False
        digest = (request.kv_transfer_params or {}).get(FINGERPRINT_PARAM)
        if digest is not None and digest != self._keys.digest:
            self._refused(request.request_id, str(digest))
            return False
        return True

    @staticmethod
    def _promised(request: VllmRequest) -> int:
        """Blocks that a producer said it was saving."""
        blocks = (request.kv_transfer_params or {}).get(BLOCKS_PARAM, 0)
        return blocks if isinstance(blocks, int) else 0

    def _waits(self, tracked: Tracked, found: Found, now: int) -> bool:
        """Returns True if the lookup is to be repeated later, since the producer is not done."""
        if not found.early:
            return False
        if tracked.handover is None:
            tracked.handover = Handover(now, round(self._options.handover_timeout_s * SECOND_NS))
        handover = tracked.handover
        if now >= handover.deadline:
            self._lookups.accept(found)
            return False
        if now >= handover.next_at:
            handover.again(now)
            tracked.lookups.forget_answers()
        return True

    # -- blocks were allocated

    def allocated(self, request: VllmRequest, tables: Tables, external_tokens: int) -> None:
        """Notes the blocks that a request was given, and plans the load of ``external_tokens``."""
        tracked = self._track(request)
        is_new = not tracked.is_allocated
        if is_new:
            returns = self._answers.will_return(request.block_hashes)
            tracked.saves_answer = self._options.save_generated and returns
            tracked.is_allocated = True
        self._names.note_media(request)
        if load := self._loads.take(request.request_id):
            # vLLM has taken back the tokens that have failed, and those that it replays.
            self._loaded_tokens += max(0, min(load.end, request.num_computed_tokens) - load.start)
        self._declined_blocks += tracked.declined_blocks
        own, found = tracked.own_blocks, tracked.lookups.answer
        tracked.own_blocks, tracked.declined_blocks, tracked.handover = None, 0, None
        tracked.lookups.forget_answers()
        if found is not None:
            self._note_stored((request, found.blocks, 0, found.stored_prefix // self._block))
        if own is None:
            return
        start = own * self._block
        self._admitted.append((tracked, own, start + external_tokens, tables))
        if is_new:
            tracked.reused_tokens = max(start, found.full_prefix if found else 0)
        # vLLM does not tell of a hit in its own cache that is shorter than a block.
        reuses = own > 0 or self._layers.hit_tokens < self._block
        tracked.origin = self._names.admit(request, reuses=reuses, own_hashes=self._hashes(start))
        if tracked.foreign_load_failed:
            tracked.origin = None
        tracked.waits_for_own_node = bool(
            found and found.waits_for_own_node and not self._hands_over
        )
        tracked.computed, tracked.saved = 0, own
        if found is None:
            tracked.there, tracked.last_state, tracked.parts_at = (), 0, 0
        else:
            tracked.there, tracked.last_state = found.there, found.tokens
            tracked.parts_at = found.full_prefix
            # The engine may have blocks that the store has not, or has no more: they are saved.
            if found.saves_own:
                tracked.saved = found.saved_tokens // self._block
        if external_tokens:
            self._load(tracked, tables, start, start + external_tokens)

    def _load(self, tracked: Tracked, tables: Tables, start: int, end: int) -> None:
        """Loads every block that vLLM has allocated between these tokens, since it takes them all
        for computed."""
        request, layers = tracked.request, self._layers
        tracked.loaded_at = request.num_preemptions
        # If its names were lost since the lookup, the load misses and the blocks are computed.
        chain = list(self._names.of(request)) + [NO_NAME] * (end // layers.hash_tokens)
        runs: list[Run] = []
        for group in layers.groups:
            every = layers.needed(group._replace(skipped=lambda tokens: 0), start, end)
            runs += self._blocks_of(tracked).runs(
                group, chain, held(every, tables[group.number], self._held_blocks.null_block)
            )
        length = self._blocks(end - start)
        budget = self._budget_s(request, length) if self._recomputes else None
        within_s = budget and max(budget, LOAD_MIN_S)
        load = Transfer(self._saving.job(), request.request_id, runs, within_s, length=length)
        tracked.load_start, tracked.load_blocks = start // self._block, load.blocks
        self._unsent.append(load)
        self._loads.add(request, start, end)

    # -- a step

    def time_prefills(self, scheduled: Iterable[str], now: int) -> None:
        """Notes that the next step computes these requests, and times the prefills."""
        self.prefills.step(scheduled, self._tracked, now)

    def plan(
        self,
        scheduled: Mapping[str, int],
        tables_of: TablesOf,
        states: Mapping[str, Sequence[State]] | None = None,
    ) -> StepPlan:
        """Returns the loads and saves for a step.

        The step computes the ``scheduled`` tokens of each request, and vLLM has the recurrent
        ``states`` at its end.
        """
        loads, self._unsent = self._unsent, []
        arrived, self._arrived = self._arrived, []
        for name in arrived:
            if tracked := self._tracked.get(name):
                self._look_ahead(tracked)
        self._check_admitted(scheduled)
        self._planner.begin_step()
        if self._writes:
            for name, offered in (states or {}).items():
                if tracked := self._tracked.get(name):
                    self._planner.save_states(tracked, offered, scheduled.get(name, 0), tables_of)
            for name, tokens in scheduled.items():
                if tracked := self._tracked.get(name):
                    self._planner.save_blocks(tracked, tokens, tables_of)
        return StepPlan(self._keys.fingerprint, loads, self._saving.of_step())

    def _check_admitted(self, scheduled: Collection[str]) -> None:
        """Keeps new requests out of the store if they begin on blocks of unknown origin.

        A request that begins with more tokens than were planned here has them from another member
        of a MultiConnector.
        """
        admitted, self._admitted, names = self._admitted, [], self._names
        for tracked, own, tokens, tables in admitted:
            request = tracked.request
            if self._loaders_of is None or request.num_computed_tokens <= tokens:
                continue
            # A load within a step tells of its failure only after that step's saves.
            source = "" if request.request_id in scheduled else self._source_of(tracked)
            if not self._is_trusted(source):
                names.warn_once("blocks of unknown origin are not saved, nor those behind them")
                names.distrust(request, self._hashes(own * self._block), source)
                tracked.origin = None
            elif names.admit(request, reuses=True) is None:
                tracked.origin = None
            tracked.foreign_blocks = []
            for table in tables:
                tracked.foreign_blocks += table
        # vLLM does not tell of a hit in its own cache that is shorter than a block.
        unseen = self._block if self._layers.hit_tokens < self._block else 0
        for tracked, own, _, _ in admitted:
            reused = own * self._block + unseen
            if tracked.foreign_blocks:
                reused = max(reused, tracked.request.num_computed_tokens)
            if names.builds_on_distrusted(tracked.request, self._hashes(reused), self._is_trusted):
                tracked.origin = None

    def _source_of(self, tracked: Tracked) -> str:
        """Returns the source of what other connectors load for a request, or "" if unknown."""
        assert self._loaders_of is not None
        loaders = set(self._loaders_of(tracked.request.request_id))
        if not loaders or Neighbour.UNKNOWN in loaders:
            return ""
        if Neighbour.ONLY_OTHER not in loaders:
            return THIS_ENGINE
        proof, tracked.proof = tracked.proof, None
        return self._proofs.source_of(tracked.request, proof)

    def _is_trusted(self, source: str) -> bool:
        return source == THIS_ENGINE or self._proofs.has_fingerprint(source, self._keys.digest)

    def take_declined(self) -> int:
        """Blocks that were found and not worth loading, since the last call."""
        declined, self._declined_blocks = self._declined_blocks, 0
        return declined

    def take_loaded(self) -> int:
        """Returns the loaded tokens of the requests that have begun to run since the last call."""
        loaded, self._loaded_tokens = self._loaded_tokens, 0
        return loaded

    def take_dropped(self) -> int:
        return self._planner.take_dropped()

    # -- what became of it

    def arrived(
        self, failed: Iterable[int], saves: Mapping[int, int], unsaved: Iterable[int] = ()
    ) -> None:
        """Blocks that could not be loaded; how many workers ended each save; saves that failed."""
        for note in self._saving.ended(saves, unsaved):
            self._note_stored(note)
        failed = set(failed)
        if failed:
            for tracked in self._tracked.values():
                self._load_failed(tracked, failed)

    def loads_ended(self, requests: Collection[str], failed: Iterable[str] = ()) -> None:
        """Notes that all workers have ended the loads of these requests, of whichever connector.

        Those of the ``failed`` ones have failed as a whole.
        """
        for tracked in map(self._tracked.get, failed):
            if tracked and tracked.foreign_blocks:
                tracked.origin, tracked.foreign_load_failed = None, True
        for tracked in map(self._tracked.get, requests):
            if tracked:
                tracked.foreign_blocks = []
        self._loads.reported(requests)

    @staticmethod
    def _load_failed(tracked: Tracked, failed: set[int]) -> None:
        """Has the blocks from the first failed one on saved again, since they are now computed.

        Only a model with one group of full attention keeps the start of a load. With any other,
        vLLM admits the request anew.
        """
        if not failed.isdisjoint(tracked.foreign_blocks):
            tracked.origin, tracked.foreign_load_failed = None, True
        for i, block in enumerate(tracked.load_blocks):
            if block in failed:
                tracked.saved, tracked.there = min(tracked.saved, tracked.load_start + i), ()
                return

    def _note_stored(self, note: InStore) -> None:
        if self._options.events_medium:
            self._in_store.append(note)

    def take_stored(self) -> list[Stored]:
        """Returns, for routers, what was found or saved by all ranks since the last call."""
        noted, self._in_store = self._in_store, []
        stored, first = [], self._layers.groups[0]
        for request, blocks, start, stop in noted:
            chain = self._names.of(request)
            if not self._allocated(request.request_id):
                self._names.finished(request.request_id)
            if start < stop <= len(chain):
                keys = blocks.keys(first, chain, range(start, stop))
                shards = self._keys.shards(first)
                local = list(map(all, _by_block(blocks.are_local(keys), shards)))
                stored.append(Stored(request, start, _by_block(keys, shards), local))
        return stored

    def save_last_window(self, request: VllmRequest, tables: Tables) -> None:
        """Takes the blocks of a request that has ended. ``finished`` comes later."""
        if tracked := self._allocated(request.request_id):
            self._planner.save_last_window(tracked, tables)

    def proof(self, request: VllmRequest) -> str | None:
        """Returns what tells a decode engine that it may save this prompt's blocks, if so."""
        tracked, names = self._allocated(request.request_id), self._names
        if not tracked or tracked.origin != names.origin(request) or names.has_mixed_media(request):
            return None
        return self._proofs.give(request, self._keys.digest)

    def keys_to_retain(self, request: VllmRequest) -> list[bytes]:
        """Returns the keys that its session's next request can load. ``finished`` comes later."""
        tracked = self._track(request)
        saved = request.num_computed_tokens if tracked.saves_answer else 0
        ends = hinted.ends_of_turn(
            self._layers, request.num_prompt_tokens, saved, tracked.last_state
        )
        blocks, chain = self._blocks_of(tracked), self._names.of(request)
        return blocks.entry_keys(chain) + hinted.keys_of_hits(blocks, self._layers, chain, ends)

    def finished(self, request: VllmRequest) -> dict[str, Any] | None:
        """Forgets a request that has ended.

        Returns what its consumer is to be told, if it has one.
        """
        name = request.request_id
        tracked = self._tracked.pop(name, None)
        self._loads.finished(name)
        self._lookups.finished(name)
        self._names.finished(name)
        if tracked is None or not tracked.is_allocated:
            return None
        self._planner.finished(tracked)
        prompt, reused = map(self._hashes, (request.num_prompt_tokens, tracked.reused_tokens))
        self._answers.ended(request.block_hashes, prompt, reused)
        if not self._hands_over:
            return None
        blocks = tracked.saved
        if self._layers.recurrent:
            last = tracked.last_state // self._block
            blocks = last if last <= blocks else 0
        return {FINGERPRINT_PARAM: self._keys.digest, BLOCKS_PARAM: blocks}


def _by_block(of_shards: Iterable[Any], shards: int) -> list[tuple[Any, ...]]:
    """Cuts the items into tuples of ``shards``. A loop would take longer for each block, on the
    scheduler's thread."""
    return list(zip(*[iter(of_shards)] * shards, strict=True))
