"""Decides whether an engine uses exclusive or inclusive caching. Does no I/O.

With *inclusive* caching, the store duplicates the blocks in the engine's GPU cache. With
*exclusive* caching, the store evicts those duplicates first, and the engine saves a block (a
*write-back*) before evicting it. The two capacities then add up, at the cost of more writes.

While caching is inclusive, the policy learns the *horizon*: the reuse distance (tokens used between
two uses of a block) at which blocks start to miss. Exclusive caching extends the horizon by at most
the size of the engine's cache. A reuse within that extension is a miss under inclusive caching, and
a hit under exclusive caching. It counts in favour of exclusive caching in either mode. If only
misses counted, exclusive caching would turn itself off by removing them. The policy keeps two token
counts:

* *Demand* is a leaky bucket. Reuse within the extension fills it, and every prompt drains it
  slightly, so it empties when that reuse stops.
* The *balance* is the hits gained minus the hits lost. Hits are lost when a block is evicted
  without a write-back, and when a conversation moves to an engine that cannot recall it. An engine
  cannot see the conversations that leave, so it counts those that arrive. Only if it has refused a
  recall or was too slow for it, the other engine tells it.

A conversation that can be recalled counts as if this engine had served its last turn. Its reuse
distance is what this engine has used since that turn's directory entry was written.

The counts grow only while a local node is full. Exclusive caching starts once both have reached a
tenth of the engine's cache size, and stops when either falls to zero. Whatever the counts, it stays
off in the other cases that ``State`` lists, such as a large store or a backoff after failed
write-backs.

A horizon below the store's capacity may be due to other clients, and exclusive caching cannot
observe that their load has ended. Hits within that capacity therefore do not sustain it for long.
Without other evidence, the engine returns to inclusive caching as a *trial*. If the misses return,
such hits count for long enough to amortize the cost of the trial.

When a shortage ends, turning off takes ten times the GPU cache's size in prompt tokens, or up to
210 times after a long one. During a lasting shortage, trials of inclusive caching cost about half a
percentage point of hits.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import NamedTuple

from p2pkv.adapters.exclusive.reuse_distances import REACH, CacheMode, History, Reuse, Samples

THRESHOLD = 0.1
"""Exclusive caching starts when demand and balance reach this fraction of the engine's cache."""
GAIN_MIN = 0.01
"""Each prompt reduces demand by this fraction of its tokens. So this is the smallest hit rate gain
that justifies the cost of write-backs.
"""
DRAIN = THRESHOLD / GAIN_MIN
"""Demand empties within this multiple of the engine's cache size in prompt tokens."""
TRIAL_COST = 0.005
"""Trials of inclusive caching are spaced so that their misses are this fraction of all tokens."""
DISTANCE_MIN = 0.5
"""A miss is not treated as a capacity miss if its reuse distance is below this fraction of the
engine's cache size.
"""
BACKOFF_MIN, BACKOFF_MAX = 2, 256
"""After a failed or slow write-back, exclusive caching pauses until the engine has admitted this
multiple of its cache size in prompt tokens. Repeated failures double the pause.
"""
SLOW_PREFILL_SHARE, SLOW_MIN_S = 0.25, 1.5
"""A write-back is slow if it exceeds both this fraction of its blocks' prefill time and
``SLOW_MIN_S`` seconds.
"""
SLEEP_FLUSH_S = 2.0
"""An engine that goes to sleep writes back for at most this long."""


class State(enum.StrEnum):
    """All states but the first use inclusive caching. The values are metric labels."""

    EXCLUSIVE = "exclusive"
    NO_MISSES = "no_misses"
    NO_GAIN = "no_gain"
    BACKOFF = "backoff"
    LARGE_STORE = "large_store"
    NO_NODE = "no_node"
    DISABLED = "disabled"


class StoreState(enum.Enum):
    """What the nodes of the engine's host last reported."""

    UNAVAILABLE = enum.auto()
    LARGE = enum.auto()
    NOT_FULL = enum.auto()
    FULL = enum.auto()


class Hit(NamedTuple):
    """The result of a request's lookup, in tokens from the start of its prompt."""

    own: int
    """The length of the prefix in the engine's own cache."""
    found: int
    """The length of the prefix available from the engine's cache and the nodes' memory. A hit on
    disk does not count, so that memory holds what it would hold without a disk."""
    foreign: int = 0
    """The position of the last directory entry that the lookup read, if another engine wrote that
    entry, and 0 otherwise. It reveals a conversation that has moved to this engine.
    """
    moved_ns: int = 0
    """The wall-clock time at which that engine has used the blocks, or 0 unless the two engines can
    recall blocks from each other."""
    recall_failed: bool = False
    """True if that engine could not be reached."""


def is_slow(elapsed_s: float, prefill_s: float) -> bool:
    """Returns True if a write-back has pinned its blocks too long for the prefill it may save."""
    return elapsed_s > max(SLOW_MIN_S, SLOW_PREFILL_SHARE * prefill_s)


class Policy:
    """One engine's choice between exclusive and inclusive caching.

    In all methods, ``names`` is a prompt's block hashes, one per ``block_tokens`` tokens. Other
    requests hold the first ``in_use`` of those blocks, and the last to finish reports their use.
    Events must come from one thread. Other threads may read the state.
    """

    def __init__(self, cache_tokens: int, block_tokens: int, disabled_by: str = "") -> None:
        self.disabled_by = disabled_by
        """Why this engine never uses exclusive caching, or an empty string."""
        self.store = StoreState.UNAVAILABLE
        self.capacity: Callable[[], float] = lambda: REACH
        """Returns the local nodes' memory, as a multiple of the engine's cache."""
        self._cache, self._block_tokens = cache_tokens, block_tokens
        self._history = History(cache_tokens, block_tokens)
        self._backoff = self._backoff_left = 0
        self.reset()

    @property
    def state(self) -> State:
        if self.disabled_by:
            return State.DISABLED
        if self.store is StoreState.UNAVAILABLE:
            return State.NO_NODE
        if self.store is StoreState.LARGE:
            return State.LARGE_STORE
        if not self._has_demand:
            return State.NO_MISSES
        if self.is_backing_off:
            return State.BACKOFF
        return State.EXCLUSIVE if self._has_gain else State.NO_GAIN

    @property
    def is_exclusive(self) -> bool:
        return self.state is State.EXCLUSIVE

    @property
    def is_backing_off(self) -> bool:
        """Returns True for a while after a write-back has failed or was slow."""
        return self._backoff_left > 0

    @property
    def trusts_write_backs(self) -> bool:
        """Returns True if write-backs are healthy enough for new requests to wait for them.

        This can remain True after exclusive caching has been turned off.
        """
        return not self.is_backing_off and self.store is not StoreState.UNAVAILABLE

    @property
    def may_become_exclusive(self) -> bool:
        """Returns False if the adapter need not track blocks for this policy."""
        return self.state not in (State.DISABLED, State.LARGE_STORE)

    def reset(self) -> None:
        """Drops all evidence, because the engine's cache was cleared or its keys changed."""
        self._history.clear()
        self._horizon = REACH * self._cache
        self._demand = self._balance = 0.0
        self._has_demand = self._has_gain = False
        self._farthest_hit = 0
        """Inclusive caching has hit within this distance. Other hosts may extend ``capacity``."""
        self._horizon_age = 0.0
        """The prompt tokens since the last miss that exclusive caching would have avoided. The
        misses of a trial make it negative."""
        self._trial_left = 0
        """Misses are charged to the last trial until this many more tokens have been loaded or
        computed, which is enough to replace the store's contents."""

    def admitted(
        self, names: Sequence[bytes], hit: Hit | None, in_use: int = 0, now_ns: int = 0
    ) -> None:
        """Reports that a request starts, or resumes. ``hit`` is None if its lookup failed. An
        engine that recalls blocks passes the wall-clock time."""
        if not self.may_become_exclusive:
            return
        tokens, samples = len(names) * self._block_tokens, self._history.sample(names, in_use)
        self._demand -= GAIN_MIN * tokens
        self._backoff_left -= tokens
        self._horizon_age += tokens
        self._trial_left -= tokens - (hit.own if hit else 0)
        self._history.note_time(now_ns)
        was_exclusive = self.is_exclusive
        if hit is not None and self.store is StoreState.FULL:
            beyond_own = samples[bisect_right(samples, hit.own, key=itemgetter(0)) :]
            self._weigh(beyond_own, hit, tokens)
        threshold = THRESHOLD * self._cache
        self._demand = min(max(0, self._demand), threshold)
        self._balance = min(max(-self._cache, self._balance), self._cache)
        self._has_demand = self._demand > 0 if self._has_demand else self._demand >= threshold
        self._has_gain = self._balance > 0 if self._has_gain else self._balance >= threshold
        if was_exclusive and not (self._has_demand and (self._has_gain or self._is_horizon_fresh)):
            self._trial_left = REACH * self._cache
        self._history.use(samples, hit.found if hit else 0, self._stored)

    def shared_tokens(self, names: Sequence[bytes], in_use: int = 0) -> int:
        """Returns the prefix that an admitted prompt may share with other cached conversations."""
        samples, tokens = self._history.sample(names, in_use), len(names) * self._block_tokens
        diverged = self._history.shared_tokens(samples, tokens, self._horizon + self._cache)
        return max(diverged, in_use * self._block_tokens)

    def finished(self, names: Sequence[bytes], stored_tokens: int, in_use: int = 0) -> None:
        """Reports that a request has finished or was preempted, with ``stored_tokens`` cached."""
        if self.may_become_exclusive:
            self._history.use(self._history.sample(names, in_use), stored_tokens, self._stored)

    def recalls_failed(self, tokens: int) -> None:
        """Reports that other engines compute these many tokens, which only this one's GPU has."""
        self._balance = max(-self._cache, self._balance - tokens)
        self._has_gain &= self._balance > 0

    def write_back_failed(self) -> None:
        """Reports a write-back that failed or is slow."""
        if self.is_backing_off:
            return
        # ``_backoff_left`` keeps decreasing below zero, where it counts the tokens admitted since
        # the last backoff expired. A failure soon after that doubles the backoff.
        recurs = -self._backoff_left < self._backoff
        caches = min(BACKOFF_MAX, 2 * self._backoff // self._cache) if recurs else BACKOFF_MIN
        self._backoff = self._backoff_left = caches * self._cache

    @property
    def _stored(self) -> CacheMode:
        return CacheMode.EXCLUSIVE if self.is_exclusive else CacheMode.INCLUSIVE

    @property
    def _is_horizon_fresh(self) -> bool:
        return self._horizon_age < DRAIN * self._cache

    def _weigh(self, samples: Samples, hit: Hit, prompt_tokens: int) -> None:
        reuses = list(self._history.reuses(samples))
        # A lookup reads few entries past a miss, so assume that the whole prompt has moved.
        moved = hit.found if hit.foreign <= hit.found else prompt_tokens
        if hit.recall_failed:
            self._balance -= moved - hit.found
        elif hit.moved_ns:
            self._weigh_reuses(self._with_moved(reuses, samples, hit.moved_ns, moved), hit)
        elif hit.foreign > max(hit.own, reuses[-1].end if reuses else 0):
            self._balance -= moved - hit.own
        else:
            self._weigh_reuses(reuses, hit)

    def _with_moved(
        self, own: Sequence[Reuse], samples: Samples, moved_ns: int, tokens: int
    ) -> list[Reuse]:
        """Returns the reuses of a prompt whose first ``tokens`` another engine has used."""
        if (distance := self._history.distance_since(moved_ns)) is None:
            return []
        reuses = {end: Reuse(end, distance, self._stored) for end, _ in samples if end <= tokens}
        return [*(reuses | {each.end: each for each in own if each.distance < distance}).values()]

    def _weigh_reuses(self, reuses: Sequence[Reuse], hit: Hit) -> None:
        is_exclusive, gains = self.is_exclusive, []
        for end, distance, stored in reuses:
            is_hit, was_exclusive = end <= hit.found, stored is CacheMode.EXCLUSIVE
            if is_hit and not (was_exclusive or is_exclusive):
                self._horizon = max(self._horizon, distance + 1)
                self._farthest_hit = max(self._farthest_hit, distance + 1)
            elif not (is_hit or was_exclusive) and distance >= DISTANCE_MIN * self._cache:
                self._horizon = min(self._horizon, distance)
            if is_hit and distance >= self._horizon:
                gains.append(distance)
            elif not is_hit and distance < self._horizon + self._cache:
                self._count_miss(distance, was_exclusive=was_exclusive)
        if gains:
            self._count_gains(gains)

    def _count_miss(self, distance: int, *, was_exclusive: bool) -> None:
        tokens = self._history.sample_tokens
        if self._trial_left > 0:
            age = min(0, self._horizon_age) - tokens / TRIAL_COST
            # A trial displaces at most one cache of blocks, so further misses have another cause.
            self._horizon_age = max(age, -self._cache / TRIAL_COST)
        if distance < self._horizon:
            self._balance -= tokens if was_exclusive else 0
            return
        self._demand += tokens
        if not was_exclusive:
            self._balance += tokens
            self._horizon_age = min(0, self._horizon_age)

    def _count_gains(self, distances: Sequence[int]) -> None:
        """Counts hits beyond the horizon, or only those beyond the store's capacity once the
        horizon is old. Demand switches first, since it takes ``DRAIN`` to empty."""
        tokens = self._history.sample_tokens
        capacity = max(self.capacity() * self._cache, self._farthest_hit)
        certain = sum(distance >= capacity for distance in distances)
        self._demand += tokens * (len(distances) if self._horizon_age < 0 else certain)
        self._balance += tokens * (len(distances) if self._is_horizon_fresh else certain)
