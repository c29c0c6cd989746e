"""The half in the scheduler: which blocks of which request are loaded, and which are saved. Pure.

Of a request there are, in this order: blocks that the engine has itself; blocks that are found in
the store, and loaded; the rest, which is computed, and saved when it is full. A request waits
beside the others while it is looked up and loaded. What fails is computed: a load is tried once.

Keys consist of the fingerprint, which follows the engine's weights, and of the names that
``block_names`` gives to the blocks of a request.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.adapters.pace import Pace
from p2pkv.adapters.vllm.block_names import BlockNames, Origin
from p2pkv.adapters.vllm.lookups import Found, Lookups
from p2pkv.adapters.vllm.options import Options
from p2pkv.adapters.vllm.pins import Pins
from p2pkv.adapters.vllm.plans import StepPlan, Transfer, runs_of
from p2pkv.clock import SECOND_NS

HANDOVER_FIRST_NS = 5_000_000
HANDOVER_LAST_NS = 100_000_000
"""Between two lookups of a consumer that waits for blocks; doubled each time."""
LOAD_MIN_S = 0.25
"""No load is given up sooner: TCP takes about so long to send a lost packet again."""

NO_NAME = b"\0"
"""No block is saved under this name."""

FINGERPRINT_PARAM, BLOCKS_PARAM = "p2pkv_fingerprint", "p2pkv_blocks"
"""In a request's ``kv_transfer_params``: what a producer tells the consumer."""


class Request(Protocol):
    """vLLM's."""

    request_id: str
    num_tokens: int
    num_prompt_tokens: int
    num_computed_tokens: int
    num_preemptions: int
    block_hashes: Sequence[bytes]
    """Of its full blocks, chained."""
    kv_transfer_params: dict[str, Any] | None


class Stored(NamedTuple):
    """Blocks of a request, from ``start`` on, that were found or saved."""

    request: Request
    start: int
    keys: list[tuple[bytes, ...]]
    """For each block those of all ranks."""


class Tracked:
    """What is known of a request that was scheduled."""

    __slots__ = ("gap", "load_blocks", "load_start", "loaded_at", "origin", "request", "saved")

    def __init__(self, request: Request) -> None:
        self.request = request
        self.origin: Origin | None = None
        """What began to compute it; None: its blocks must not be saved."""
        self.saved = 0
        """Blocks from the start that are in the store, on their way to it, or dropped."""
        self.gap: int | None = None
        """The first that was dropped: a consumer would wait for it in vain."""
        self.loaded_at = -1
        """How often it had been preempted when it was loaded; -1: never."""
        self.load_start = 0
        self.load_blocks: list[int] = []


class Handover:
    """A consumer's waiting for what a producer is saving."""

    __slots__ = ("deadline", "next_at", "pause")

    def __init__(self, now: int, timeout_ns: int) -> None:
        self.deadline = now + timeout_ns
        self.pause = HANDOVER_FIRST_NS
        self.next_at = now + self.pause

    def again(self, now: int) -> None:
        self.pause = min(2 * self.pause, HANDOVER_LAST_NS)
        self.next_at = now + self.pause


class Scheduling:
    """``now`` is monotonic nanoseconds. Called by one thread."""

    def __init__(
        self,
        lookups: Lookups,
        options: Options,
        block_tokens: int,
        *,
        reads: bool = True,
        writes: bool = True,
        hands_over: bool = False,
        refused: Callable[[str, str], None] = lambda request, digest: None,
        pace: Pace | None = None,
        recomputes: bool = False,
    ) -> None:
        """``hands_over``: another engine goes on with the requests of this one.

        ``refused`` is told of requests whose producer has another fingerprint. ``recomputes``:
        a load that fails does not fail its request, so one that takes too long may be given up.
        """
        self.pace = pace or Pace()
        self._recomputes = recomputes
        self._prefills: dict[str, tuple[Request, int, float, int]] = {}
        """Requests that have yet to give a token: their tokens, blocks to compute, since when."""
        self._declined: dict[str, int] = {}
        self._declined_blocks = 0
        self._lookups = lookups
        self._options = options
        self._block = block_tokens
        self._reads = reads
        self._writes = writes
        self._hands_over = hands_over
        self._fingerprint: Fingerprint | None = None
        self._ranks: list[int] = []
        self._keys: list[BlockKeys] = []
        self._names = BlockNames(block_tokens)
        self._pins: Pins | None = None
        self._tracked: dict[str, Tracked] = {}
        self._own: dict[str, int] = {}
        """Blocks that the engine has of requests that are not allocated yet."""
        self._admitted: list[tuple[Tracked, int, int]] = []
        """The requests that were allocated since the last plan, with the blocks that the engine
        had of each, and the tokens that it has together with our load."""
        self._handovers: dict[str, Handover] = {}
        self._loads: list[Transfer] = []
        self._jobs = 0
        self._saving: dict[int, tuple[Request, int, int]] = {}
        """By job, its request and from which block to which."""
        self._in_store: list[tuple[Request, int, int]] = []
        self.saves_dropped_blocks = 0
        """Not saved for want of room, since ``take_dropped``."""
        self._refused = refused

    def begin(
        self,
        fingerprint: Fingerprint,
        ranks: Iterable[int],
        pins: Pins,
        names: BlockNames | None = None,
    ) -> None:
        """Everything is known: from now on blocks are loaded and saved."""
        self._ranks = sorted(set(ranks))
        self._pins = pins
        self._names = names or self._names
        self.move_to(fingerprint)

    def move_to(self, fingerprint: Fingerprint) -> None:
        """Keys have this fingerprint from now on. What is known of other keys is forgotten."""
        group = self._options.blocks_per_group
        self._keys = [BlockKeys(fingerprint, rank, group) for rank in self._ranks]
        self._fingerprint = fingerprint
        self.forget_stored()

    def forget_stored(self) -> None:
        """What was found or saved so far is no longer in the store."""
        self._lookups.forget_all()
        self._saving.clear()
        self._in_store.clear()

    def release_blocks(self) -> None:
        """The workers have ended all saves, though no step has brought their reports yet."""
        if self._pins is not None:
            self._pins.release_all()
        self._saving.clear()

    @property
    def frees_blocks_soon(self) -> bool:
        return self._pins is not None and self._pins.hold_alone

    @property
    def busy(self) -> bool:
        """Whether saves are under way."""
        return bool(self._pins)

    @property
    def prefix(self) -> str:
        """That of all keys with this fingerprint; empty before ``begin``."""
        return self._keys[0].prefix if self._keys else ""

    # -- what can be loaded

    def queued(self, request: Request) -> None:
        """Its blocks come up from disk while it waits, and those that the engine has are marked."""
        if self._reads and self._keys and (chain := self._names.of(request)):
            self._lookups.prefetch(self._keys_of(chain))

    def matched(self, request: Request, computed_tokens: int, now: int) -> int | None:
        """Tokens that can be loaded beyond those that the engine has; None: ask again later."""
        chain = self._names.of(request)
        usable = min((request.num_tokens - 1) // self._block, len(chain))
        own = self._own[request.request_id] = computed_tokens // self._block
        if not self._may_load(request) or own >= usable:
            return 0
        budget = self._budget_s(request, usable - own)
        found = self._lookups.found(
            request.request_id, lambda: self._keys_of(chain), len(self._keys), budget
        )
        if found is None or self._waits(request, found, min(self._promised(request), usable), now):
            return None
        more = min(found.blocks, usable) - own
        if more < self._options.load_blocks_min:
            return 0
        pays = budget is None or self.pace.pays(more, now)
        self._declined[request.request_id] = 0 if pays else more
        return more * self._block if pays else 0

    def _budget_s(self, request: Request, blocks: int) -> float | None:
        """What a producer hands over is loaded at any speed: its consumer is not to prefill."""
        return None if self._promised(request) else self.pace.budget_s(blocks)

    def _may_load(self, request: Request) -> bool:
        if not self._reads or not self._keys:
            return False
        if getattr(request, "skip_reading_prefix_cache", False):
            return False  # prompt_logprobs and pooling need each token's output, which no block has
        tracked = self._tracked.get(request.request_id)
        if tracked is not None and tracked.loaded_at == request.num_preemptions:
            return False
        digest = (request.kv_transfer_params or {}).get(FINGERPRINT_PARAM)
        if digest is not None and digest != self._keys[0].digest:
            self._refused(request.request_id, str(digest))
            return False
        return True

    def _keys_of(self, chain: Sequence[bytes]) -> list[bytes]:
        """Keys of a sequence, those of all ranks of a block side by side."""
        hashes = [bytes(block) for block in chain]
        ranks = [keys.of(hashes) for keys in self._keys]
        return (
            ranks[0]
            if len(ranks) == 1
            else [k for block in zip(*ranks, strict=True) for k in block]
        )

    @staticmethod
    def _promised(request: Request) -> int:
        """Blocks that a producer said it was saving."""
        blocks = (request.kv_transfer_params or {}).get(BLOCKS_PARAM, 0)
        return blocks if isinstance(blocks, int) else 0

    def _waits(self, request: Request, found: Found, promised: int, now: int) -> bool:
        """Whether to look up again, and later: the producer is not done."""
        name = request.request_id
        if found.blocks >= promised or not found.complete:
            return False
        timeout_ns = round(self._options.handover_timeout_s * SECOND_NS)
        handover = self._handovers.setdefault(name, Handover(now, timeout_ns))
        if now >= handover.deadline:
            return False
        if now >= handover.next_at:
            handover.again(now)
            self._lookups.forget(name)
        return True

    # -- blocks were allocated

    def allocated(self, request: Request, blocks: Sequence[int], external_tokens: int) -> None:
        """The request got these blocks, from its first on; so many tokens are to be loaded."""
        name = request.request_id
        tracked = self._tracked.get(name)
        if tracked is None:
            tracked = self._tracked[name] = Tracked(request)
        self._handovers.pop(name, None)
        self._declined_blocks += self._declined.pop(name, 0)
        own = self._own.pop(name, None)
        if own is not None:
            self._admitted.append((tracked, own, own * self._block + external_tokens))
            tracked.origin, tracked.gap = self._names.admit(request, reuses=own > 0), None
        if external_tokens and own is not None:
            self._load(tracked, blocks, own, own + external_tokens // self._block)
        elif own is not None:
            tracked.saved = self._stored(name, own)
        if found := self._lookups.known(name):
            self._note_stored(request, 0, found.blocks)
        self._lookups.forget(name)

    def _stored(self, name: str, own: int) -> int:
        """Blocks from the start that need not be saved.

        The engine may have blocks that the store has not, or has no more: they are saved then.
        """
        found = self._lookups.known(name)
        return found.blocks if found is not None and found.complete else own

    def _load(self, tracked: Tracked, blocks: Sequence[int], start: int, stop: int) -> None:
        request = tracked.request
        tracked.loaded_at = request.num_preemptions
        tracked.load_start = start
        tracked.load_blocks = list(blocks[start:stop])
        tracked.saved = stop
        # If its names were lost since the lookup, the load misses and the blocks are computed.
        chain = [*self._names.of(request), *[NO_NAME] * stop]
        runs = runs_of(chain, blocks, start, stop, self._options.blocks_per_group)
        budget = self._budget_s(request, stop - start) if self._recomputes else None
        within_s = budget and max(budget, LOAD_MIN_S)
        self._loads.append(Transfer(self._job(), request.request_id, runs, within_s))

    def _job(self) -> int:
        self._jobs += 1
        return self._jobs

    # -- a step

    def time_prefills(self, scheduled: Iterable[str], now: int) -> None:
        """From a prompt's first step to its first token: steps overlap, so their own times would
        make the engine seem faster than it is."""
        for name, (request, tokens, blocks, since) in list(self._prefills.items()):
            if request.num_tokens > tokens:
                self.pace.computed(blocks, (now - since) / SECOND_NS)
            if request.num_tokens > tokens or name not in self._tracked:
                del self._prefills[name]
        for name in self._tracked.keys() & scheduled:
            request = self._tracked[name].request
            blocks = (request.num_tokens - request.num_computed_tokens) / self._block
            if blocks > 1:
                self._prefills.setdefault(name, (request, request.num_tokens, blocks, now))

    def plan(
        self, scheduled: Mapping[str, int], blocks_of: Callable[[str], Sequence[int] | None]
    ) -> StepPlan:
        """What is to be done in a step that computes so many tokens of each request."""
        loads, self._loads = self._loads, []
        self._distrust_foreign_blocks()
        saves = []
        if self._writes and self._pins is not None:
            for name, tokens in scheduled.items():
                save = self._save(name, tokens, blocks_of)
                if save is not None:
                    saves.append(save)
        return StepPlan(self._fingerprint, loads, saves)

    def _distrust_foreign_blocks(self) -> None:
        """A request that starts with more tokens than we know of has them from another member of a
        MultiConnector."""
        admitted, self._admitted = self._admitted, []
        for tracked, own, tokens in admitted:
            if tracked.request.num_computed_tokens > tokens:
                self._names.foreign_load(tracked.request, own)
                tracked.origin = None
        for tracked, own, _ in admitted:
            if self._names.builds_on_foreign(tracked.request, own):
                tracked.origin = None

    def _save(
        self, name: str, tokens: int, blocks_of: Callable[[str], Sequence[int] | None]
    ) -> Transfer | None:
        """What is full after this step and was not before."""
        tracked = self._tracked.get(name)
        if tracked is None:
            return None
        request, start = tracked.request, tracked.saved
        full = (request.num_computed_tokens + tokens) // self._block
        if not self._options.save_generated:
            full = min(full, request.num_prompt_tokens // self._block)
        full = min(full, len(request.block_hashes))
        if full <= start:
            return None
        if tracked.origin != self._names.origin(request):
            tracked.origin = None
            return None
        chain, blocks = self._names.of(request), blocks_of(name) or ()
        full = min(full, len(chain))
        if full <= start:
            return None
        tracked.saved = full
        return self._hold(tracked, chain, blocks, start, min(full, len(blocks)))

    def _hold(
        self, tracked: Tracked, chain: Sequence[bytes], blocks: Sequence[int], start: int, full: int
    ) -> Transfer | None:
        assert self._pins is not None
        request = tracked.request
        while start < full and blocks[start] in self._pins:
            start += 1  # on behalf of another request that begins alike
        stop = min(full, start + self._pins.room)
        self.saves_dropped_blocks += full - stop
        if stop < full and tracked.gap is None:
            tracked.gap = stop
        if stop <= start:
            return None
        group = self._options.blocks_per_group
        job = self._job()
        runs = runs_of(chain, blocks, start, stop, group)
        save = Transfer(job, request.request_id, runs, cost_s=self.pace.cost_s(0))
        self._pins.take(job, save.blocks)
        self._saving[job] = request, start, stop
        return save

    def take_declined(self) -> int:
        """Blocks that were found and not worth loading, since the last call."""
        declined, self._declined_blocks = self._declined_blocks, 0
        return declined

    def take_dropped(self) -> int:
        dropped, self.saves_dropped_blocks = self.saves_dropped_blocks, 0
        return dropped

    # -- what became of it

    def arrived(
        self, failed: Iterable[int], saves: Mapping[int, int], unsaved: Iterable[int] = ()
    ) -> None:
        """Blocks that could not be loaded; how many workers ended each save; saves that failed."""
        for job in unsaved:
            self._saving.pop(job, None)
        for job, workers in saves.items():
            if self._pins is not None and self._pins.done(job, workers) and job in self._saving:
                self._note_stored(*self._saving.pop(job))
        failed = set(failed)
        if failed:
            for tracked in self._tracked.values():
                self._load_failed(tracked, failed)

    @staticmethod
    def _load_failed(tracked: Tracked, failed: set[int]) -> None:
        """From the first that failed on, its blocks are computed, so they are saved again."""
        for i, block in enumerate(tracked.load_blocks):
            if block in failed:
                tracked.saved = min(tracked.saved, tracked.load_start + i)
                return

    def _note_stored(self, request: Request, start: int, stop: int) -> None:
        if self._options.events_medium:
            self._in_store.append((request, start, stop))

    def take_stored(self) -> list[Stored]:
        """For routers: what was found, or saved by all ranks, since the last call."""
        noted, self._in_store = self._in_store, []
        stored = []
        for request, start, stop in noted:
            chain = self._names.of(request)
            if request.request_id not in self._tracked:
                self._names.finished(request.request_id)
            if start < stop <= len(chain):
                ranks = [keys.of(chain, start, stop) for keys in self._keys]
                stored.append(Stored(request, start, list(zip(*ranks, strict=True))))
        return stored

    def finished(self, request: Request) -> dict[str, Any] | None:
        """The request has ended: what its consumer is to be told, if it has one."""
        name = request.request_id
        tracked = self._tracked.pop(name, None)
        self._own.pop(name, None)
        self._handovers.pop(name, None)
        self._declined.pop(name, None)
        self._lookups.finished(name)
        self._names.finished(name)
        if not self._hands_over or tracked is None or not self._keys:
            return None
        blocks = tracked.saved if tracked.gap is None else tracked.gap
        return {FINGERPRINT_PARAM: self._keys[0].digest, BLOCKS_PARAM: blocks}
