"""The cost model that decides whether to load a hit or to recompute it.

Over a slow link, loading stored blocks can take longer than their prefill. This module therefore
compares the durations of recent loads and prefills. The option ``compute_bytes_per_s``, if set,
replaces the measured prefill speed. Without enough measurements, this module chooses to load, which
also saves GPU time. Local and remote loads are timed separately, since a slow link says nothing
about shared memory. Loads from a local disk are not timed, since its node decides whether they are
worthwhile (``Loads.is_in_time``).

For blocks on disk, the node decides during the lookup, and prefetches all of them or none. Unless
failed loads fail requests, vLLM's connector also abandons a load that takes longer than both
recomputing and 0.25 s, except a prefill engine's handover.

Does no I/O, and only its queries are thread-safe.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from statistics import median, median_low

from p2pkv.clock import SECOND_NS

SAMPLES_MIN, SAMPLES_MAX = 3, 15
LOAD_KEPT_NS = 30 * SECOND_NS
"""Load time samples expire after this long. Otherwise a slow period would disable loads forever,
because a skipped load produces no new sample.
"""
MARGIN_S = 0.02
"""A load may be this much slower than computing, since a smaller difference is noise."""
MISSES_MAX = 1024
LONG_LOAD_BLOCKS = 128
"""A timed load of at least this many blocks is used to predict loads of any length. This is
SGLang's largest batch.
"""
MUCH_LONGER = 4
"""A short prefill's time is mostly per-step overhead. Its sample is discarded if another prefill
was this many times as long, and faster per block."""
STEP_MAX_S = 0.25
"""The most time by which per-step overhead is assumed to lengthen a short prefill. A larger
difference means that the engine really slowed down, so the sample is kept.
"""


class _LoadTimes:
    """Recent timing samples of either local or remote loads."""

    def __init__(self) -> None:
        self._loads: deque[tuple[int, float, int]] = deque(maxlen=SAMPLES_MAX)

    def note(self, blocks: int, seconds: float, now: int) -> None:
        each, loads = seconds / blocks, self._loads
        if loads and now - loads[-1][2] >= LOAD_KEPT_NS / 2:
            # After a pause, one load that is as slow as the old samples revalidates them.
            confirmed = [(n, s, now) for n, s, _ in loads if s <= 2 * each and n <= 2 * blocks]
            loads.extend(confirmed[1 - SAMPLES_MIN :])
        loads.append((blocks, each, now))

    def expected_s(self, blocks: int, now: int) -> float:
        """Returns the expected seconds to load this many blocks, or 0 with too few samples.

        Samples from much shorter loads are ignored, since round-trip latency dominates them.
        """
        enough = min(blocks / 2, LONG_LOAD_BLOCKS)
        each = [s for n, s, at in self._loads.copy() if n >= enough and now - at < LOAD_KEPT_NS]
        return blocks * median(each) if len(each) >= SAMPLES_MIN else 0.0


def _overrules(long: tuple[float, float], short: tuple[float, float]) -> bool:
    """Returns True if the long prefill invalidates the short one. Each is (blocks, seconds per
    block)."""
    (long_blocks, long_s), (blocks, short_s) = long, short
    return long_blocks >= MUCH_LONGER * blocks and 0 < blocks * (short_s - long_s) < STEP_MAX_S


def budget_of_part(budget_s: float | None, share: float) -> float | None:
    """Scales a result of ``CostModel.budget_s`` to this share of its blocks."""
    return budget_s and share * (budget_s - MARGIN_S) + MARGIN_S


class CostModel:
    """Compares recent load and prefill times. See CacheConfig for ``compute_bytes_per_s``."""

    def __init__(self, compute_bytes_per_s: int | None = None) -> None:
        self._given = compute_bytes_per_s
        self._block_bytes = 0.0
        self._computed: list[tuple[float, float]] = []
        """Recent prefill samples, each as (blocks, seconds per block)."""
        self._prefills = 0
        self.block_s: float | None = None
        """The median prefill seconds per block, even with fewer than ``SAMPLES_MIN`` samples."""
        self.longest_prefill = 0.0
        """The most blocks that a timed prefill has had."""
        self._local, self._remote = _LoadTimes(), _LoadTimes()
        self._missed: OrderedDict[Hashable, tuple[int, int]] = OrderedDict()
        self._stored_at = 0
        self._busy_ns: deque[int] = deque(maxlen=MISSES_MAX)
        """The prefill time attributed to each recent miss that has since been stored."""
        self._busy_blocks: deque[int] = deque(maxlen=MISSES_MAX)

    def computed(self, blocks: float, seconds: float) -> None:
        if blocks < 1:
            return
        self._prefills += 1
        self.longest_prefill = max(self.longest_prefill, blocks)
        each = seconds / blocks
        if any(_overrules(known, (blocks, each)) for known in self._computed):
            return
        kept = [known for known in self._computed if not _overrules((blocks, each), known)]
        self._computed = [*kept, (blocks, each)][-SAMPLES_MAX:]
        self.block_s = median(s for _, s in self._computed) or None

    def loaded(
        self, blocks: int, size: int, seconds: float, now: int, local: int | None = 0
    ) -> None:
        """Records a load's duration. ``local`` is the number of blocks read from this host, or
        None if any came from its disk.

        A fully local load is a sample of local speed, and an at least half remote load is a sample
        of remote speed. Other mixes represent neither, and are ignored.
        """
        if not blocks:
            return
        self._block_bytes = size / blocks
        if local == blocks:
            self._local.note(blocks, seconds, now)
        elif local is not None and 2 * local <= blocks:
            self._remote.note(blocks - local, seconds, now)

    def cost_s(self, size: float) -> float | None:
        """Returns the seconds that a block of ``size`` bytes takes to compute, or None if
        unknown.
        """
        if self._given:
            return size / self._given or None
        return self.measured_s

    @property
    def byte_cost_s(self) -> float:
        """Returns the seconds that a byte takes to compute, or 0 if unknown."""
        size = self._block_bytes
        if not size:
            return 0.0
        return (self.cost_s(size) or 0.0) / size

    @property
    def measured_s(self) -> float | None:
        """Returns the measured prefill seconds per block, or None with too few samples."""
        return self.block_s if self._prefills >= SAMPLES_MIN else None

    @property
    def warm_block_s(self) -> float | None:
        """Works like ``block_s``, but errs low, since an engine's first prefill may compile
        kernels. So it needs two prefills."""
        return median_low(s for _, s in self._computed) if self._prefills > 1 else None

    @property
    def always_loads(self) -> bool:
        return self._given == 0

    def budget_s(self, blocks: int) -> float | None:
        """Returns the seconds that loading these blocks may take, or None for no limit."""
        cost = None if self.always_loads else self.cost_s(self._block_bytes)
        return None if cost is None else blocks * cost + MARGIN_S

    def remote_s(self, blocks: int, now: int) -> float:
        """Returns the expected seconds to load these blocks from other hosts, or 0 if unknown."""
        return self._remote.expected_s(blocks, now)

    def pays(self, blocks: int, now: int, local: int = 0) -> bool:
        """Returns True unless recent loads show that computing these blocks is faster.

        ``local`` of them are stored on the engine's host.
        """
        budget, remote_s = self.budget_s(blocks), self.remote_s(blocks - local, now)
        return budget is None or self._local.expected_s(local, now) + remote_s <= budget

    def worth_loading(self, blocks: int, are_local: Callable[[], list[bool]], now: int) -> int:
        """Returns how many of a hit's blocks are loaded: all, the local prefix, or none.

        ``are_local`` is called only if the result depends on it.
        """
        if self.pays(blocks, now) and self.pays(blocks, now, local=blocks):
            return blocks
        local = are_local()
        if self.pays(blocks, now, sum(local)):
            return blocks
        leading = [*local, False].index(False)
        return leading if self.pays(leading, now, local=leading) else 0

    # -- for engines that do not report prefill times: measure from a miss to its store

    def missed(self, keys: Sequence[Hashable], now: int) -> None:
        if keys:
            self._missed.setdefault(keys[-1], (len(keys), now))
        if len(self._missed) > MISSES_MAX:
            self._missed.popitem(last=False)

    def stored(self, keys: Iterable[Hashable], now: int) -> None:
        if not self._missed:
            return
        for key in keys:
            if miss := self._missed.pop(key, None):
                self._note_stored_miss(*miss, now)

    def _note_stored_miss(self, blocks: int, missed_at: int, now: int) -> None:
        """Derives a prefill sample from the time between a miss and the store of its last key.

        These intervals overlap for concurrent requests, so only the time since the previous store
        is attributed to this miss. The requests of a batch finish together, so the result is
        averaged over many misses.
        """
        self._busy_ns.append(now - max(missed_at, self._stored_at))
        self._busy_blocks.append(blocks)
        self._stored_at = now
        block_ns = min((now - missed_at) / blocks, sum(self._busy_ns) / sum(self._busy_blocks))
        # Record this as a one-block sample, so that it cannot displace shorter samples. It is
        # unreliable, because another request may have stored the key.
        self.computed(1, block_ns / SECOND_NS)
