"""The base class of ``MooncakeDistributedStore``: key prefixes, batch results, return codes."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from numbers import Integral, Real
from typing import Any, cast

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.mooncake.codes import InvalidKey, NotSetUp, UncertainWeights
from p2pkv.adapters.mooncake.engines import ScopeOf, as_they_are
from p2pkv.adapters.mooncake.memory import CallerMemory
from p2pkv.adapters.mooncake.types import ReplicateConfig, SoftPinAction
from p2pkv.adapters.wrapped_connectors import Scope
from p2pkv.client_access import COPY_STREAM, PinRules
from p2pkv.config import Limits
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.protocol.buffers import bytes_of
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN

log = logs.logger("p2pkv.adapters.mooncake")

Call = Callable[[Cache, list[bytes], list[Any]], Sequence[Any]]
"""Takes the store keys and each key's prepared argument, and returns each key's outcome."""

NOTHING: Sequence[Any] = ()
WITHOUT_EFFECT = (
    "dfs_replica_num",
    "group_ids",
    "nof_replica_num",
    "prefer_alloc_in_same_node",
    "preferred_nof_segments",
    "preferred_segments",
)
"""The fields of ReplicateConfig that have no effect."""
SOFT_PIN_TTL_MS = 30 * 60 * 1000
"""A soft pin lasts this long by default, as in Mooncake."""
SOFT_PIN_S_MAX = (1 << 32) - 1
KEEP_PINS = PinRules(0, SOFT_PIN | HARD_PIN)

NOWHERE = "unshared/"
"""The folder in which an engine without a fingerprint looks for keys. Nothing is stored there."""


@dataclass(frozen=True)
class Saving:
    """A ``Call`` that stores values."""

    call: Call

    def __call__(self, cache: Cache, names: list[bytes], values: list[Any]) -> Sequence[Any]:
        return self.call(cache, names, values)


class Base:
    """The store's state, and the helpers that run its calls.

    Keys have the prefix ``mc/<tenant>/``, so ``remove_all`` removes only values stored through this
    API. Store failures and invalid values never raise exceptions.
    """

    def __init__(self) -> None:
        self._cache: Cache | None = None
        self._prefix = b""
        self._scope_of: ScopeOf = as_they_are
        self._limits = Limits()
        self._key_bytes_max = self._limits.key_bytes_max
        self._memory = CallerMemory()
        self._notices = FailureLog(log)
        self._unreported_fields: Sequence[str] = WITHOUT_EFFECT

    def _ready(self) -> Cache:
        if self._cache is None:
            raise NotSetUp("the store is not set up: setup() must have returned 0")
        return self._cache

    def _prefix_in(self, scope: Scope) -> bytes:
        return self._prefix + (NOWHERE if scope.folder is None else scope.folder).encode()

    def _name(self, key: Any, prefix: bytes | None = None) -> bytes:
        """Returns the store key for a caller's key. Raises InvalidArgument or InvalidKey."""
        prefix = prefix or self._prefix_in(self._scope_of([key]))
        try:
            data = key.encode() if isinstance(key, str) else bytes(memoryview(key))
        except (TypeError, UnicodeEncodeError) as e:
            raise InvalidKey(f"key {key!r}: must be str (UTF-8) or bytes: {e}") from None
        room = self._key_bytes_max - len(prefix)
        if not 0 < len(data) <= room:
            if not data:
                raise InvalidArgument("key: is empty")
            raise InvalidKey(f"key: {len(data)} bytes, limit {room}")
        return prefix + data

    def _batch(
        self,
        what: str,
        keys: Sequence[Any],
        columns: Sequence[Sequence[Any]],
        prepare: Callable[..., Any] | None,
        call: Call,
    ) -> list[Any]:
        """Runs ``call`` on a batch. Returns each key's result or P2PKVError, and logs the errors.

        Each list in ``columns`` has one argument per key, and ``prepare`` combines a key's
        arguments into the value passed to ``call``. If ``prepare`` raises InvalidArgument, only
        that key fails. ``what`` names the method in the log.
        """
        try:
            cache = self._ready()
            for column in columns:
                if len(column) != len(keys):
                    raise InvalidArgument(f"{len(column)} arguments for {len(keys)} keys")
        except InvalidArgument as e:
            outcomes: list[Any] = [e] * len(keys)
        else:
            outcomes = self._each(cache, keys, columns, prepare, call)
        self._notify(what, outcomes)
        return outcomes

    def _each(
        self,
        cache: Cache,
        keys: Sequence[Any],
        columns: Sequence[Sequence[Any]],
        prepare: Callable[..., Any] | None,
        call: Call,
    ) -> list[Any]:
        scope = self._scope_of(keys)  # It is read once, since an engine's may change at any time.
        if scope.why_not_saved and isinstance(call, Saving):
            return [UncertainWeights(scope.why_not_saved)] * len(keys)
        prefix = self._prefix_in(scope)
        try:
            names = self._names(keys, prefix)
            values = [None] * len(keys) if prepare is None else list(map(prepare, *columns))
        except InvalidArgument:
            return self._one_by_one(cache, prefix, keys, columns, prepare, call)
        return list(_attempt(cache, names, values, call)) if names else []

    def _names(self, keys: Sequence[Any], prefix: bytes) -> list[bytes]:
        """Returns the store keys for a caller's keys. Raises InvalidArgument if any is invalid."""
        try:
            names = [prefix + key.encode() for key in keys]
        except (AttributeError, UnicodeEncodeError):
            return [self._name(key, prefix) for key in keys]
        lengths = set(map(len, names))
        if lengths and not len(prefix) < min(lengths) <= max(lengths) <= self._key_bytes_max:
            raise InvalidKey("a key is empty or too long")
        return names

    def _one_by_one(
        self,
        cache: Cache,
        prefix: bytes,
        keys: Sequence[Any],
        columns: Sequence[Sequence[Any]],
        prepare: Callable[..., Any] | None,
        call: Call,
    ) -> list[Any]:
        """Finds the keys with bad arguments one by one, and runs the call for the others."""
        outcomes: list[Any] = [None] * len(keys)
        good: list[int] = []
        names: list[bytes] = []
        values: list[Any] = []
        rows = zip(*columns, strict=True) if columns else ((),) * len(keys)
        for i, (key, row) in enumerate(zip(keys, rows, strict=True)):
            try:
                name = self._name(key, prefix)
                value = prepare(*row) if prepare is not None else None
            except InvalidArgument as e:
                outcomes[i] = e
            else:
                good.append(i)
                names.append(name)
                values.append(value)
        if names:
            for i, outcome in zip(good, _attempt(cache, names, values, call), strict=True):
                outcomes[i] = outcome
        return outcomes

    def _notify(self, what: str, outcomes: Sequence[Any]) -> None:
        self._notices.report_outcomes(what, outcomes)

    # -- values

    def _value(self, value: Any) -> memoryview:
        """Returns the bytes of a value in one buffer. Raises InvalidArgument."""
        return self._parts((value,))[0]

    def _parts(self, parts: Sequence[Any]) -> list[memoryview]:
        """Returns the bytes of a value in several buffers. Raises InvalidArgument."""
        views = [bytes_of(part, "value") for part in parts]
        self._check_size(sum(map(len, views)))
        return views

    def _check_size(self, size: int) -> None:
        """Raises InvalidArgument unless a value may have this many bytes."""
        if not 0 < size <= self._limits.value_bytes_max:
            limit = self._limits.value_bytes_max
            raise InvalidArgument(f"value: {size} bytes, must be 1 to {limit}")

    def _storing(self, config: ReplicateConfig | None, if_absent: bool) -> Call:
        """Returns the call that stores values."""
        return Saving(
            lambda cache, names, values: cache.store(
                names, values, if_absent=if_absent, stream=COPY_STREAM, **self._options(config)
            )
        )

    def _options(self, config: ReplicateConfig | None) -> dict[str, Any]:
        """Translates a ReplicateConfig into the options of a put."""
        if config is None:
            return {"soft_pin": KEEP_PINS}
        if config.replica_num > 1:
            self._notices.report(
                "ReplicateConfig",
                "replica_num",
                f"replica_num = {config.replica_num} is ignored; set the cluster's number of "
                "copies with `p2pkv replicas`",
            )
        if unused := [name for name in self._unreported_fields if getattr(config, name, None)]:
            self._unreported_fields = [
                name for name in self._unreported_fields if name not in unused
            ]
            log.warning("ReplicateConfig: these fields have no effect: %s", ", ".join(unused))
        return {"soft_pin": self._pin_rules(config), "hard_pin": bool(config.with_hard_pin)}

    def _pin_rules(self, config: ReplicateConfig) -> PinRules:
        """Returns what a write does to a key's pins. No write removes a hard pin."""
        # A config class of an older Mooncake has only ``with_soft_pin``.
        action = getattr(config, "soft_pin_action", None)
        ttl_ms = getattr(config, "soft_pin_ttl_ms", None)
        if action is SoftPinAction.ENABLE or getattr(config, "with_soft_pin", False):
            return PinRules(self._soft_pin_s(ttl_ms), HARD_PIN)
        if ttl_ms is not None:
            self._warn_of_ttl(ttl_ms, "has no effect unless soft_pin_action is ENABLE")
        return PinRules(0, HARD_PIN) if action is SoftPinAction.DISABLE else KEEP_PINS

    def _soft_pin_s(self, ttl_ms: Any) -> int:
        """Returns a soft pin's duration. Values that Mooncake rejects only cause a warning."""
        is_duration = isinstance(ttl_ms, Real) and cast(float, ttl_ms) >= 0
        used_ms = min(ttl_ms, 1000 * SOFT_PIN_S_MAX) if is_duration else SOFT_PIN_TTL_MS
        seconds: int = math.ceil(used_ms / 1000)
        if ttl_ms is not None and not (is_duration and isinstance(ttl_ms, Integral)):
            self._warn_of_ttl(ttl_ms, f"should be an int of 0 or more; the pin lasts {seconds} s")
        return seconds

    def _warn_of_ttl(self, ttl_ms: Any, problem: str) -> None:
        field = "soft_pin_ttl_ms"
        self._notices.report("ReplicateConfig", field, f"{field} = {ttl_ms!r}: {problem}")


def _attempt(cache: Cache, names: list[bytes], values: list[Any], call: Call) -> Sequence[Any]:
    try:
        return call(cache, names, values)
    except P2PKVError as e:
        return [e] * len(names)
