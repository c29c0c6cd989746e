"""Parses a request's ``kv_hints``, and decides which blocks are pinned and for how long.

A hint asks the cache to retain, release or fetch a request's blocks. vLLM and SGLang use the same
message format for hints. vLLM defines ``cpu.retain`` and ``cpu.release``
(``v1/kv_offload/cpu/hints.py``), and SGLang ``kv.fetch`` (``mem_cache/storage/kvcr/hints.py``).
Hints come from the request's sender, so they are untrusted input.

A retain hint creates a *lease*: a set of keys with an expiry time. Their values are protected from
eviction with ``Client.pin``. The node counts each pin against a quota, and expires it even if the
engine dies. A node has one pin for each client and key, so ``PinLeases`` reference-counts each pin
across leases.

Does no I/O.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from p2pkv.clock import MILLISECOND_NS, SECOND_NS

PROTOCOL_VERSION = "0.1"
RETAIN, RELEASE, FETCH = "cpu.retain", "cpu.release", "kv.fetch"
TTL_DEFAULT_S = 300.0
"""A retain without ``ttl_s`` lasts this long, as in vLLM."""
NAME_MAX = 256
"""The maximum length of a ``lease_id``, as in vLLM, and of an action's id, type and version."""
ACTIONS_MAX = 64
"""An envelope with more actions is ignored."""
FETCH_HASHES_MAX = 1 << 16
"""The fetches of an envelope name at most this many blocks."""
LEASES_MAX = 4096
"""An engine has at most this many leases."""
KEYS_MAX = 1 << 18
"""All leases together have at most this many keys. A shared key counts once per lease."""
BATCH_KEYS = 1024
"""One call to the store has at most this many keys."""
RETRY_FIRST_NS = 50 * MILLISECOND_NS
"""A key that is not stored yet is retried after this delay, which doubles each time."""
RETRY_LAST_NS = 60 * SECOND_NS
"""Retries stop when the delay would exceed this limit."""


class Hints(NamedTuple):
    message_id: object
    releases: list[str]
    retains: dict[str, float]
    """The requested TTL in seconds, by lease id."""
    fetches: set[int]
    """The blocks to fetch, identified by the 64-bit hashes used in KV events."""
    ignored: list[str]
    """Why each ignored part was rejected. These messages never quote the untrusted input."""


def parse(envelope: Any) -> Hints:
    """Reads an engine's ``KvHintsEnvelope``, or anything else, in bounded time. Never raises."""
    hints = Hints(getattr(envelope, "message_id", None), [], {}, set(), [])
    actions = getattr(envelope, "actions", None)
    if getattr(envelope, "protocol_version", None) != PROTOCOL_VERSION:
        hints.ignored.append(f'protocol_version must be "{PROTOCOL_VERSION}"')
    elif not isinstance(actions, list) or len(actions) > ACTIONS_MAX:
        hints.ignored.append(f"actions must be a list of at most {ACTIONS_MAX}")
    else:
        reader = _Reader(hints)
        hints.ignored.extend(filter(None, map(reader.add, actions)))
    return hints


class _Reader:
    """Adds actions to hints. Each method returns why it has ignored its action, or None."""

    def __init__(self, hints: Hints) -> None:
        self._hints = hints
        self._ids: set[str] = set()
        self._hashes_left = FETCH_HASHES_MAX

    def add(self, action: Any) -> str | None:
        names = [getattr(action, f"action_{part}", None) for part in ("id", "type", "version")]
        payload = getattr(action, "payload", None)
        texts = [name for name in names if isinstance(name, str) and len(name) <= NAME_MAX]
        if len(texts) < len(names) or not isinstance(payload, dict):
            return (
                "an action needs a payload, and an action_id, action_type and action_version of at "
                f"most {NAME_MAX} characters"
            )
        action_id, kind, version = texts
        if kind == FETCH:
            return self._fetch(payload) if version == "1.0" else f'{FETCH} needs version "1.0"'
        if kind not in (RETAIN, RELEASE):
            return f"action_type must be {RETAIN}, {RELEASE} or {FETCH}"
        if version.partition(".")[0] != "1":
            return f'{kind} needs version "1" or "1.x"'
        if action_id in self._ids:
            return "an action_id must occur only once"
        self._ids.add(action_id)
        return self._lease(kind, payload)

    def _lease(self, kind: str, payload: Mapping[str, Any]) -> str | None:
        lease, ttl_s, retains = payload.get("lease_id"), payload.get("ttl_s"), self._hints.retains
        if not isinstance(lease, str) or not 0 < len(lease) <= NAME_MAX:
            return f"lease_id must be a string of 1 to {NAME_MAX} characters"
        if kind == RELEASE:
            retains.pop(lease, None)
            self._hints.releases.append(lease)
            return None
        if ttl_s is None:
            ttl_s = TTL_DEFAULT_S
        if type(ttl_s) not in (int, float) or not 0 < ttl_s < math.inf:
            return "ttl_s must be a finite number above 0"
        retains[lease] = max(ttl_s, retains.get(lease, 0))
        return None

    def _fetch(self, payload: Mapping[str, Any]) -> str | None:
        """Reads a fetch action, and returns what is wrong with it, or None.

        The store knows where its blocks are, so ``source_control_endpoint`` is never read.
        """
        hashes, no_retain = payload.get("block_hashes"), payload.get("no_retain")
        if payload.get("mode", "copy") != "copy" or not (no_retain is None or no_retain is False):
            return f'{FETCH} needs the mode "copy", without no_retain'
        if not isinstance(hashes, list) or not 0 < len(hashes) <= self._hashes_left:
            return (
                f"block_hashes must be a list of 1 to {FETCH_HASHES_MAX}, in all actions together"
            )
        self._hashes_left -= len(hashes)
        if any(type(each) is not int or not 0 <= each < 1 << 64 for each in hashes):
            return "block_hashes must be unsigned 64-bit integers"
        self._hints.fetches.update(hashes)
        return None


class PendingRetains:
    """The retains of running requests, which are granted when the requests finish."""

    def __init__(self) -> None:
        self._by_request: dict[str, Hints] = {}

    def arrived(self, request: str, hints: Hints) -> None:
        """Records a request's retains, and cancels pending retains of leases that it releases.

        Retains with the same ``message_id`` are not cancelled. With parallel sampling, the same
        envelope arrives once per sample, and must not cancel its own retains.
        """
        if hints.releases:
            for other in self._by_request.values():
                if other.message_id != hints.message_id:
                    for lease in hints.releases:
                        other.retains.pop(lease, None)
        if hints.retains:
            self._by_request[request] = hints

    def __contains__(self, request: str) -> bool:
        return request in self._by_request

    def finished(self, request: str) -> Mapping[str, float]:
        hints = self._by_request.pop(request, None)
        return hints.retains if hints else {}


class PinLease:
    __slots__ = ("due_at", "ends_at", "keys", "missing", "pause", "to_pin")

    def __init__(self) -> None:
        self.keys: dict[bytes, None] = {}
        self.ends_at = 0
        self.to_pin: list[bytes] = []
        """The keys still to be pinned in the current attempt, which starts at ``due_at``."""
        self.due_at = 0
        self.missing: list[bytes] = []
        """The keys that the current attempt could not pin. They are retried after ``pause``."""
        self.pause = 0

    @property
    def next_at(self) -> int:
        return min(self.due_at, self.ends_at) if self.to_pin else self.ends_at


class PinOrder(NamedTuple):
    size: int
    ends_at: int


class PinLeases:
    """Decides what one client pins and unpins. ``now`` is monotonic nanoseconds.

    ``pinned_bytes`` never exceeds ``bytes_max``. A value is added to it before the pin request is
    sent, and subtracted when a node confirms that the value is not pinned, or when the pin expires.
    """

    def __init__(self, bytes_max: int, ttl_max_s: float) -> None:
        self._bytes_max = bytes_max
        self._ttl_max_s = ttl_max_s
        self._leases: dict[object, PinLease] = {}
        self._holders: Counter[bytes] = Counter()
        self._keys = 0
        self._pins: dict[bytes, PinOrder] = {}
        self._unheld: dict[bytes, None] = {}
        """Pinned keys that have lost their last lease."""
        self.pinned_bytes = 0

    def retain(self, name: str, keys: Iterable[bytes], ttl_s: float, now: int) -> int:
        """Adds keys to a lease, and extends the whole lease's expiry to at least ``ttl_s``.

        The TTL is capped at ``ttl_max_s``. Returns the number of keys rejected because of
        LEASES_MAX or KEYS_MAX.
        """
        lease = self._leases.get(name)
        if lease is not None and lease.ends_at <= now:
            self.release(name)
        lease = self._leases.get(name) or PinLease()
        new = [key for key in dict.fromkeys(keys) if key not in lease.keys]
        if name not in self._leases and len(self._leases) >= LEASES_MAX:
            return len(new)
        taken = new[: max(0, KEYS_MAX - self._keys)]
        self._hold(lease, taken)
        if lease.keys:
            self._leases[name] = lease
        lease.ends_at = max(lease.ends_at, now + round(min(ttl_s, self._ttl_max_s) * SECOND_NS))
        lease.to_pin, lease.missing = list(lease.keys), []
        lease.due_at, lease.pause = now, RETRY_FIRST_NS
        return len(new) - len(taken)

    def release(self, name: object) -> None:
        if lease := self._leases.pop(name, None):
            self._drop(lease, list(lease.keys))

    def _hold(self, lease: PinLease, keys: Sequence[bytes]) -> None:
        lease.keys.update(dict.fromkeys(keys))
        self._holders.update(keys)
        self._keys += len(keys)
        for key in keys:
            self._unheld.pop(key, None)

    def _drop(self, lease: PinLease, keys: Sequence[bytes]) -> None:
        self._keys -= len(keys)
        for key in keys:
            del lease.keys[key]
            self._holders[key] -= 1
            if not self._holders[key]:
                del self._holders[key]
                if key in self._pins:
                    self._unheld[key] = None

    def _refund(self, key: bytes) -> None:
        if pin := self._pins.pop(key, None):
            self.pinned_bytes -= pin.size

    @property
    def next_at(self) -> int | None:
        """Returns when the next pin, unpin or expiry is due, or None if there is no lease."""
        if self._unheld:
            return 0
        return min((lease.next_at for lease in self._leases.values()), default=None)

    # -- unpinning

    def to_unpin(self, now: int) -> list[bytes]:
        """Releases expired leases, and returns the still-pinned keys that no lease holds.

        The caller must unpin these keys, and report the results to ``unpinned``.
        """
        for name in [n for n, one in self._leases.items() if one.ends_at <= now or not one.keys]:
            self.release(name)
        keys: list[bytes] = []
        while self._unheld and len(keys) < BATCH_KEYS:
            key, _ = self._unheld.popitem()
            if self._pins[key].ends_at > now:
                keys.append(key)
            else:
                self._refund(key)
        return keys

    def unpinned(self, keys: Sequence[bytes], confirmed: Sequence[bool]) -> None:
        """Records the results of unpinning, and frees the byte budget of confirmed keys.

        An unconfirmed key may still be pinned. It moves to an anonymous lease, so that it counts
        against the budget until its pin has expired.
        """
        left = []
        for key, gone in zip(keys, confirmed, strict=True):
            if gone:
                self._refund(key)
            else:
                left.append(key)
        if left:
            lease = self._leases[object()] = PinLease()
            lease.ends_at = max(self._pins[key].ends_at for key in left)
            self._hold(lease, left)

    # -- pinning

    def to_pin(self, now: int) -> tuple[PinLease, list[bytes]] | None:
        """Returns a lease and the next keys to pin for it. ``admit`` and ``pinned`` must follow."""
        due = (one for one in self._leases.values() if one.to_pin and one.due_at <= now)
        lease = min(due, key=lambda one: one.due_at, default=None)
        if lease is None:
            return None
        keys, lease.to_pin = lease.to_pin[:BATCH_KEYS], lease.to_pin[BATCH_KEYS:]
        return lease, keys

    def unsized(self, keys: Iterable[bytes]) -> list[bytes]:
        return [key for key in keys if key not in self._pins]

    def admit(
        self, lease: PinLease, keys: Iterable[bytes], sizes: Mapping[bytes, int]
    ) -> tuple[list[bytes], list[bytes]]:
        """Reserves byte budget for keys. Returns the keys to pin, and those over ``bytes_max``.

        ``sizes`` has the value size of each ``unsized`` key that exists in the store. Keys that do
        not exist yet are kept for a retry.
        """
        admitted, refused = [], []
        for key in keys:
            if pin := self._pins.get(key):
                self._pins[key] = PinOrder(pin.size, max(pin.ends_at, lease.ends_at))
                admitted.append(key)
            elif key not in sizes:
                lease.missing.append(key)
            elif self.pinned_bytes + sizes[key] <= self._bytes_max:
                self._pins[key] = PinOrder(sizes[key], lease.ends_at)
                self.pinned_bytes += sizes[key]
                admitted.append(key)
            else:
                refused.append(key)
        self._drop(lease, refused)
        return admitted, refused

    def pinned(self, lease: PinLease, outcomes: Mapping[bytes, bool | None], now: int) -> None:
        """Takes the outcomes of a lease's pins, and schedules all that are not True for a retry.

        An outcome is True if the key is pinned, False if it surely is not, and None if that is
        unknown.
        """
        for key, outcome in outcomes.items():
            if outcome is False:
                self._refund(key)
            if not outcome:
                lease.missing.append(key)
        if lease.to_pin:
            return
        missing, lease.missing = lease.missing, []
        if lease.pause > RETRY_LAST_NS:
            self._drop(lease, self.unsized(missing))
        else:
            lease.to_pin, lease.due_at, lease.pause = missing, now + lease.pause, 2 * lease.pause
