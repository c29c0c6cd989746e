"""The Mooncake API's methods that put, get, look up and remove byte values."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from typing import Any

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.bounds import LOOKUP_KEYS_MAX
from p2pkv.adapters.mooncake.base import NOTHING, Base
from p2pkv.adapters.mooncake.codes import ErrorCode, NotSetUp, code_of, codes, put_codes, sizes
from p2pkv.adapters.mooncake.memory import BufferHandle
from p2pkv.adapters.mooncake.types import ExistOptions, ReplicateConfig
from p2pkv.errors import InvalidArgument, Miss, P2PKVError

REMOVE_TIMEOUT_S = 10.0
"""The timeout of each step of a removal that goes through all keys."""
REMOVE_BATCH = 4096
HEALTH_TIMEOUT_S = 3.0
"""The health check's total timeout. One unresponsive node uses only part of it."""


class ValueCalls(Base):
    """Byte methods. If a key exists, ``put`` keeps its value and returns 0; ``upsert`` replaces
    it."""

    def put(self, key: str, value: Any, config: ReplicateConfig | None = None) -> int:
        """Stores a value unless the key exists.

        Returns 0, or a negative code if nothing was stored.
        """
        return self.put_batch_codes("put", [key], [value], config, if_absent=True)[0]

    def upsert(self, key: str, value: Any, config: ReplicateConfig | None = None) -> int:
        """Works like ``put``, but replaces an existing value."""
        return self.put_batch_codes("upsert", [key], [value], config)[0]

    def put_parts(self, key: str, *parts: Any, config: ReplicateConfig | None = None) -> int:
        """Works like ``put``, for a value that spans several buffers."""
        return self._put_parts("put_parts", key, parts, config, if_absent=True)

    def upsert_parts(self, key: str, *parts: Any, config: ReplicateConfig | None = None) -> int:
        """Works like ``put_parts``, but replaces an existing value."""
        return self._put_parts("upsert_parts", key, parts, config)

    def put_batch(
        self, keys: Sequence[str], values: Sequence[Any], config: ReplicateConfig | None = None
    ) -> int:
        """Stores many values.

        Returns 0, or the code of the first that failed; the others are stored.
        """
        return _worst(
            self.put_batch_codes("put_batch", keys, values, config, if_absent=True), keys, values
        )

    def upsert_batch(
        self, keys: Sequence[str], values: Sequence[Any], config: ReplicateConfig | None = None
    ) -> int:
        """Works like ``put_batch``, but replaces existing values."""
        return _worst(self.put_batch_codes("upsert_batch", keys, values, config), keys, values)

    def put_batch_codes(
        self,
        what: str,
        keys: Sequence[str],
        values: Sequence[Any],
        config: ReplicateConfig | None,
        *,
        if_absent: bool = False,
    ) -> list[int]:
        """Stores many values, and returns the code of each."""
        outcomes = self._batch(what, keys, (values,), self._value, self._storing(config, if_absent))
        return put_codes(outcomes, if_absent)

    def _put_parts(
        self,
        what: str,
        key: str,
        parts: Sequence[Any],
        config: ReplicateConfig | None,
        if_absent: bool = False,
    ) -> int:
        outcomes = self._batch(
            what, [key], ([parts],), self._parts, self._storing(config, if_absent)
        )
        return put_codes(outcomes, if_absent)[0]

    # -- reading

    def get(self, key: str) -> bytes:
        """Returns the value, or b"" for a miss and for any failure, whose cause is logged."""
        return self.get_batch([key])[0]

    def get_batch(self, keys: Sequence[str]) -> list[bytes]:
        """Runs ``get`` for many keys."""
        outcomes = self._get("get", keys)
        return [o if isinstance(o, bytes) else b"" for o in outcomes]

    def get_buffer(self, key: str) -> BufferHandle | None:
        """Returns the value in a buffer of its own, or None for a miss and for any failure."""
        return self.batch_get_buffer([key])[0]

    def batch_get_buffer(self, keys: Sequence[str]) -> list[BufferHandle | None]:
        """Runs ``get_buffer`` for many keys."""
        outcomes = self._get("get_buffer", keys)
        return [BufferHandle(o) if isinstance(o, bytes) else None for o in outcomes]

    def _get(self, what: str, keys: Sequence[str]) -> list[Any]:
        return self._batch(what, keys, NOTHING, None, lambda cache, names, _: cache.get(names))

    def is_exist(self, key: str, options: ExistOptions | None = None) -> int:
        """Returns 1 if the key exists and 0 if not, or -1 before ``setup`` and for a bad key.

        If the node is unresponsive, the result is 0, because some callers treat any nonzero result
        as a hit. A key that is found becomes the last that its node evicts.
        """
        return self.batch_is_exist([key], options)[0]

    def batch_is_exist(self, keys: Sequence[str], options: ExistOptions | None = None) -> list[int]:
        """Runs ``is_exist`` for many keys."""
        return self._exist(keys, touches=True)

    def _exist(self, keys: Sequence[str], *, touches: bool) -> list[int]:
        def look_up(cache: Cache, names: list[bytes], _: list[Any]) -> list[bool]:
            query = partial(self._touch_and_look_up, cache) if touches else cache.present
            found = cache.exists_by(lambda within: (names, query(names, within=within)), len(names))
            return [outcome is True for outcome in found]

        outcomes = self._batch("is_exist", keys, NOTHING, None, look_up)
        return [-1 if isinstance(o, P2PKVError) else int(o) for o in outcomes]

    def _touch_and_look_up(
        self, cache: Cache, names: list[bytes], within: float | None = None
    ) -> list[Any]:
        """Looks up the keys, and makes them the last to be evicted, the first key last of all."""
        found: list[Any] = []
        hit_keys = len(names) if within else 0
        for start in reversed(range(0, len(names), LOOKUP_KEYS_MAX)):
            part = names[start : start + LOOKUP_KEYS_MAX]
            found[:0] = cache.present(part, prefetch=True, within=within, hit_keys=hit_keys)
        return found

    def probe_key(self, key: str) -> int:
        """Works like ``is_exist``, but neither delays the key's eviction nor prefetches it."""
        return self.batch_probe_key([key])[0]

    def batch_probe_key(
        self, keys: Sequence[str], policy: str = "none", candidate_size: int = 1
    ) -> list[int]:
        """Runs ``probe_key`` for many keys.

        With the policy "LastHitOnly", each ``candidate_size`` consecutive keys form a candidate,
        and the last candidate whose keys all exist is protected as by ``is_exist``. An unknown
        policy, or a size that does not divide the keys, protects all keys.
        """
        if policy != "LastHitOnly" or candidate_size < 1 or len(keys) % candidate_size:
            return self._exist(keys, touches=policy != "none")

        def protect(cache: Cache, names: list[bytes], _: list[Any]) -> list[Any]:
            return self._touch_and_look_up(cache, names)

        found = self._exist(keys, touches=False)
        for end in range(len(keys), 0, -candidate_size):
            candidate = slice(end - candidate_size, end)
            if min(found[candidate]) == 1:
                outcomes = self._batch("is_exist", keys[candidate], NOTHING, None, protect)
                found[candidate] = [int(outcome is True) for outcome in outcomes]
                break
        return found

    def get_size(self, key: str) -> int:
        """Returns the size of the value, or a negative code."""
        return sizes(self._sizes("get_size", [key]))[0]

    def _sizes(self, what: str, keys: Sequence[str]) -> list[Any]:
        return self._batch(what, keys, NOTHING, None, lambda cache, names, _: cache.sizes(names))

    # -- removing

    def remove(self, key: str, force: bool = False) -> int:
        """Deletes a key. Returns 0, or -704 if it does not exist.

        ``force`` is ignored, since there are no leases, and reads in flight continue.
        """
        return self.batch_remove([key], force)[0]

    def batch_remove(self, keys: Sequence[str], force: bool = False) -> list[int]:
        """Runs ``remove`` for many keys."""
        outcomes = self._batch(
            "remove", keys, NOTHING, None, lambda cache, names, _: cache.delete(names)
        )
        return codes(Miss() if o is False else o for o in outcomes)

    def remove_by_regex(self, regex_pattern: str, force: bool = False) -> int:
        """Deletes the keys in which the pattern is found.

        Returns their number, or a negative code.
        """
        try:
            return self._remove_matching(self._ready(), re.compile(regex_pattern))
        except (P2PKVError, re.error) as e:
            return self._refuse("remove_by_regex", e)

    def _remove_matching(self, cache: Cache, pattern: re.Pattern[str]) -> int:
        start, removed = len(self._prefix), 0
        batch: list[bytes] = []
        for key, _ in cache.client.scan_keys(self._prefix, timeout=REMOVE_TIMEOUT_S):
            if pattern.search(key[start:].decode(errors="surrogateescape")):
                batch.append(key)
            if len(batch) == REMOVE_BATCH:
                removed += sum(cache.client.batch_delete(batch, timeout=REMOVE_TIMEOUT_S))
                batch = []
        return removed + sum(cache.client.batch_delete(batch, timeout=REMOVE_TIMEOUT_S))

    def remove_all(self, force: bool = False) -> int:
        """Deletes all keys of this tenant. Returns their number, or a negative code."""
        try:
            return self._ready().client.delete_range(self._prefix, timeout=REMOVE_TIMEOUT_S)
        except P2PKVError as e:
            return self._refuse("remove_all", e)

    def _refuse(self, what: str, error: Exception) -> int:
        """Logs the error, and returns its code."""
        self._notices.report(what, type(error).__name__, str(error))
        if isinstance(error, P2PKVError):
            return code_of(error)
        return int(ErrorCode.INVALID_PARAMS)

    # -- health

    def health_check(self) -> int:
        """Returns 0 if a node responds, 1 if the store is not set up, and 2 if none responds in 3
        s."""
        try:
            self._ready().connect(HEALTH_TIMEOUT_S)
        except NotSetUp:
            return 1
        except P2PKVError as e:
            self._notices.report("health_check", type(e).__name__, str(e))
            return 2
        return 0

    # -- beyond Mooncake

    def why_miss(self, key: str) -> str:
        """Explains in a sentence why a key is missing (see ``Cache.why_miss``)."""
        try:
            reason, text = self._ready().why_miss(self._name(key))
        except P2PKVError as e:
            return f"{type(e).__name__}: {e}"
        return f"{reason.value}: {text}"

    def figures(self) -> dict[str, int]:
        """Returns the store's metrics (see ``Cache.figures``), which are empty before ``setup``."""
        return self._cache.figures() if self._cache is not None else {}


def _worst(results: list[int], keys: Sequence[str], values: Sequence[Any]) -> int:
    if not keys and len(values):
        return code_of(InvalidArgument())
    return next((code for code in results if code), 0)
