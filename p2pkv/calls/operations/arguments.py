"""Validates and encodes call arguments before anything is sent. Does no I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from numbers import Integral, Real
from typing import Any, NamedTuple

import msgspec

from p2pkv.calls.operations.cache_reads import CacheReads
from p2pkv.calls.operations.outcomes import over_own_limit
from p2pkv.calls.operations.piece_tables import expanded, is_block
from p2pkv.calls.operations.registered_memory import RegisteredMemory, is_place
from p2pkv.clock import Seconds, in_seconds
from p2pkv.config import ClientConfig, Limits
from p2pkv.errors import InvalidArgument, TooLarge
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol.buffers import bytes_of
from p2pkv.protocol.scatter_gather import Parts
from p2pkv.protocol.wire import (
    COST_US_MAX,
    ONCE,
    PLAIN,
    Delete,
    Exists,
    Expire,
    Get,
    Kind,
    Pin,
    PutOptions,
    Unpin,
    Usage,
)
from p2pkv.types import KEY_BYTES_MAX

Key = str | bytes
Change = Delete | Expire | Pin | Unpin
"""The body of a write that carries no values."""
CHANGES = {Delete: Kind.DELETE, Expire: Kind.EXPIRE, Pin: Kind.PIN, Unpin: Kind.UNPIN}
DELETING, UNPINNING = Delete([]), Unpin([])

TIMEOUT_S_MAX = 1e6
TTL_S_MAX = 1e9

OFFSET_MAX = (1 << 62) - 1

_BYTES_ONLY, _TEXT_ONLY = {bytes}, {str}
_NOWHERE = RegisteredMemory()


REPLICAS_MAX = 8


def encode_key(key: Key, limits: Limits, tenant: bytes = b"") -> bytes:
    """Returns a key's bytes prefixed with ``tenant``. Raises InvalidArgument or TooLarge."""
    if type(key) is not bytes:
        key = _encoded(key, "key")
    if not 0 < len(key) <= limits.key_bytes_max - len(tenant):
        raise _key_length(key, limits, tenant)
    return tenant + key


def key_list(keys: Iterable[Key]) -> list[Key]:
    """Returns any iterable of keys as a list. The keys are not checked. Raises InvalidArgument."""
    if type(keys) is list:
        return keys
    if isinstance(keys, (str, bytes, bytearray, memoryview)):
        raise InvalidArgument("keys: must be a sequence of keys, not one key")
    try:
        return list(keys)
    except TypeError:
        raise InvalidArgument(f"keys: must be iterable, not {type(keys).__name__}") from None


def encode_keys(keys: Iterable[Key], limits: Limits, tenant: bytes = b"") -> list[bytes]:
    """Returns what ``encode_key`` does for each key."""
    given: list[Any] = key_list(keys)
    try:
        if set(map(type, given)) == _TEXT_ONLY:
            encoded: list[Any] = list(map(str.encode, given))
        else:
            encoded = [key.encode() if key.__class__ is str else key for key in given]
    except UnicodeEncodeError as e:
        raise InvalidArgument(f"key: is not valid Unicode: {e}") from None
    if encoded and (
        set(map(type, encoded)) != _BYTES_ONLY
        or not all(encoded)
        or max(map(len, encoded)) > limits.key_bytes_max - len(tenant)
    ):
        return [encode_key(key, limits, tenant) for key in encoded]
    return [tenant + key for key in encoded] if tenant else encoded


def encode_prefix(prefix: Key, limits: Limits, tenant: bytes = b"") -> bytes:
    """Returns what ``encode_key`` does, for the prefix of a range, which may be empty."""
    data = _encoded(prefix, "prefix")
    if len(data) > limits.key_bytes_max - len(tenant):
        raise TooLarge(f"prefix: {len(data)} bytes, {_key_limit(limits, tenant)}")
    return tenant + data


def _encoded(text: Any, name: str) -> bytes:
    if isinstance(text, str):
        try:
            return text.encode()
        except UnicodeEncodeError as e:
            raise InvalidArgument(f"{name}: is not valid Unicode: {e}") from None
    if isinstance(text, (bytes, bytearray, memoryview)):
        return bytes(text)
    raise InvalidArgument(f"{name}: must be str or bytes, not {type(text).__name__}")


def _key_length(key: bytes, limits: Limits, tenant: bytes) -> InvalidArgument:
    if not key:
        return InvalidArgument(
            f"key: is empty; it must have 1 to key_bytes_max = {limits.key_bytes_max} bytes"
        )
    return TooLarge(f"key: {len(key)} bytes, {_key_limit(limits, tenant)}")


def _key_limit(limits: Limits, tenant: bytes) -> str:
    more = f"plus {len(tenant)} for the tenant's prefix, " if tenant else ""
    if limits.key_bytes_max < KEY_BYTES_MAX:
        return more + over_own_limit("key_bytes_max", limits.key_bytes_max)
    return f"{more}limit key_bytes_max = {KEY_BYTES_MAX}"


def pairs_of(items: Mapping[Any, Any] | Iterable[tuple[Any, Any]]) -> tuple[list[Any], list[Any]]:
    """Returns the keys and the values of a mapping or of pairs. Raises InvalidArgument."""
    if isinstance(items, Mapping):
        return list(items), list(items.values())
    try:
        pairs = list(items)
        return [key for key, _ in pairs], [value for _, value in pairs]
    except (TypeError, ValueError) as e:
        raise_if_interrupt(e)
        raise InvalidArgument("items: must be a mapping, or pairs of key and value") from None


def view_of(value: Any, name: str = "value", memory: RegisteredMemory = _NOWHERE) -> memoryview:
    """Returns a view of a contiguous buffer or of an (address, length). Raises InvalidArgument."""
    if value.__class__ is tuple and is_place(value):
        return memory.view(*value)
    return bytes_of(value, name)


def encode_value(value: Any, limits: Limits, memory: RegisteredMemory = _NOWHERE) -> memoryview:
    """Returns a view of a value's bytes. Raises InvalidArgument or TooLarge."""
    if isinstance(value, str):
        raise InvalidArgument("value: must be bytes or a buffer, not str; encode it first")
    view = view_of(value, "value", memory)
    check_value_size(view.nbytes, limits)
    return view


def encode_values(
    values: Sequence[Any], limits: Limits, memory: RegisteredMemory = _NOWHERE
) -> list[memoryview]:
    """Returns a view of each value's bytes. Raises InvalidArgument or TooLarge."""
    if set(map(type, values)) == _BYTES_ONLY:  # Views of bytes need no other check.
        views = [memoryview(value) for value in values]
        if max(map(len, views)) <= limits.value_bytes_max:
            return views
    return [encode_value(value, limits, memory) for value in values]


def encode_parts(parts: Any, limits: Limits, memory: RegisteredMemory) -> Parts:
    """Returns the views of a value in one part or several. Raises InvalidArgument or TooLarge."""
    if not _is_several(parts):
        return encode_value(parts, limits, memory)
    parts = expanded(parts)
    views = memory.views(parts, False) or tuple([view_of(part, "part", memory) for part in parts])
    check_value_size(sum(map(len, views)), limits)
    return views


def check_value_size(size: int, limits: Limits) -> None:
    """Raises TooLarge if no value may have this many bytes."""
    if size > limits.value_bytes_max:
        limit = over_own_limit("value_bytes_max", limits.value_bytes_max)
        raise TooLarge(f"value: {size} bytes, {limit}")


def _is_several(parts: Any) -> bool:
    return is_block(parts) or (isinstance(parts, (list, tuple)) and not is_place(parts))


def writable(buffer: Any, memory: RegisteredMemory = _NOWHERE) -> memoryview:
    """Returns a view of a buffer that a value can be copied into. Raises InvalidArgument."""
    view = view_of(buffer, "buffer", memory)
    if view.readonly:
        raise InvalidArgument("buffer: must be writable")
    return view


def encode_target(target: Any, memory: RegisteredMemory) -> Parts:
    """Returns the views of one writable buffer or of several. Raises InvalidArgument."""
    if _is_several(target):
        target = expanded(target)
        return memory.views(target, True) or tuple([writable(part, memory) for part in target])
    return writable(target, memory)


def encode_range(offset: Any, length: Any) -> tuple[int, int]:
    """Returns the start and the length of a range, with -1 for None. Raises InvalidArgument."""
    start = _bytes("offset", offset)
    return start, -1 if length is None else _bytes("length", length)


def _bytes(name: str, value: Any) -> int:
    if isinstance(value, Integral) and 0 <= int(value) <= OFFSET_MAX:
        return int(value)
    raise InvalidArgument(f"{name} = {value!r}: must be a whole number of bytes, 0 or more")


def encode_ranges(ranges: Iterable[Any], count: int) -> tuple[list[int], list[int]]:
    """Returns the starts and the lengths of ``count`` ranges. Raises InvalidArgument."""
    try:
        encoded = [encode_range(offset, length) for offset, length in ranges]
    except (TypeError, ValueError) as e:
        raise_if_interrupt(e)
        if isinstance(e, InvalidArgument):
            raise
        raise InvalidArgument("ranges: must be pairs of offset and length") from None
    if len(encoded) != count:
        raise InvalidArgument(f"ranges: {len(encoded)} for {count} keys")
    return [start for start, _ in encoded], [length for _, length in encoded]


def whole_number(name: str, value: Any, least: int, most: int, advice: str = "") -> int:
    """Returns a whole number of any type, such as 1e9, as an int. Raises InvalidArgument."""
    is_number = isinstance(value, Real)
    if not (is_number and least <= value <= most and int(value) == value):
        raise InvalidArgument(
            f"{name} = {value!r}: must be from {least} to {most}{advice}, and a whole number"
        )
    return int(value)


def listed(name: str, items: Any) -> list[Any]:
    """Returns the items of any iterable except a string. Raises InvalidArgument."""
    if isinstance(items, str) or not (hasattr(items, "__getitem__") or isinstance(items, Iterable)):
        raise InvalidArgument(f"{name}: must be a sequence, not {type(items).__name__}")
    return list(items)


def node_names(name: str, nodes: Any) -> list[str]:
    """Returns the ids of nodes. Raises InvalidArgument."""
    names = listed(name, nodes)
    for node in names:
        if not isinstance(node, str):
            raise InvalidArgument(f"{name}: {node!r} is not a node id, which must be a str")
    return names


def checked_usage(usage: Any) -> Usage:
    """Validates a usage report against the wire schema, and returns it. Raises InvalidArgument."""
    if not isinstance(usage, Usage):
        raise InvalidArgument(f"usage: must be a Usage, not {type(usage).__name__}")
    try:
        return msgspec.convert(msgspec.to_builtins(usage), Usage, strict=False)
    except (msgspec.ValidationError, TypeError) as e:
        raise InvalidArgument(f"usage: {e}") from None


def milliseconds(name: str, seconds: Seconds) -> int:
    """Returns a time to live in whole milliseconds, at least 1. Raises InvalidArgument."""
    return max(1, round(_within(name, seconds, TTL_S_MAX) * 1000))


def nanoseconds(name: str, seconds: Seconds) -> int:
    """Returns a timeout in nanoseconds. Raises InvalidArgument."""
    return round(_within(name, seconds, TIMEOUT_S_MAX) * 1_000_000_000)


def _within(name: str, given: Seconds, bound: float) -> float:
    if given is True:
        raise InvalidArgument(f"{name} = True: must be a number of seconds")
    seconds = given if type(given) is float else in_seconds(given)
    try:
        fits = 0 < seconds < bound and float(seconds) > 0
    except (TypeError, ValueError) as e:
        raise_if_interrupt(e)
        fits = False
    if not fits:
        raise InvalidArgument(
            f"{name} = {given!r}: must be more than 0 and less than {bound:.0e} seconds"
        )
    return float(seconds)


class PinRules(NamedTuple):
    """Extended pin options, which an adapter may pass as a put's ``soft_pin`` instead of a bool."""

    soft_pin_s: int
    """The value gets a soft pin for this many seconds, or none if this is 0."""
    kept_pins: int
    """This field has the meaning of ``PutOptions.kept_pins``."""


def put_options(
    config: ClientConfig,
    if_absent: bool,
    write_once: bool,
    soft_pin: bool | PinRules,
    hard_pin: bool,
    ttl: Seconds | None,
    min_replicas: int,
    batch: bool,
    cost: Seconds | None,
) -> PutOptions:
    """Turns the arguments of a public put into the struct that all layers below pass on.

    The client's ``batch`` setting applies to each of its puts. Raises InvalidArgument.
    """
    batch = batch or config.batch
    if ttl is cost is None and not (if_absent or soft_pin or hard_pin or min_replicas or batch):
        return ONCE if write_once else PLAIN
    ttl_ms = _ttl_ms(ttl)
    min_replicas = whole_number(
        "min_replicas", min_replicas or 0, 0, REPLICAS_MAX, ", 0 for the cluster's default"
    )
    soft_pin_s = kept_pins = 0
    if isinstance(soft_pin, PinRules):
        soft_pin_s, kept_pins = soft_pin
        soft_pin = soft_pin_s > 0
    flags = bool(if_absent), bool(write_once), bool(soft_pin), bool(hard_pin)
    cost_us = 0 if cost is None else min(max(1, nanoseconds("cost", cost) // 1000), COST_US_MAX)
    return PutOptions(
        *flags,
        ttl_ms,
        min_replicas,
        bool(batch),
        cost_us,
        soft_pin_s=soft_pin_s,
        kept_pins=kept_pins,
    )


def within_ms(within: Seconds | None) -> int:
    """Returns a read's ``within`` in milliseconds, or 0 for None. Raises InvalidArgument."""
    return 0 if within is None else milliseconds("within", within)


def _ttl_ms(ttl: Seconds | None) -> int:
    """Returns 0 for a value that never expires, which ``Client.ttl`` reports as infinity."""
    return 0 if ttl is None or ttl == math.inf else milliseconds("ttl", ttl)


def expire_options(ttl: Seconds | None) -> Expire:
    """Returns an EXPIRE's body without its keys. Raises InvalidArgument."""
    return Expire([], _ttl_ms(ttl))


def pin_options(ttl: Seconds) -> Pin:
    """Returns a PIN's body without its keys. Raises InvalidArgument."""
    return Pin([], milliseconds("ttl", ttl))


def get_options(within: Seconds | None) -> Get | None:
    """Returns a get's body without its keys, or None if it has no options.

    Raises InvalidArgument.
    """
    return None if within is None else Get([], within_ms=milliseconds("within", within))


def lookup_options(
    prefetch: bool, within: Seconds | None, reads: CacheReads, refreshes: bool = False
) -> Exists | None:
    """Returns a lookup's body without its keys, or None if it has no options.

    Raises InvalidArgument.
    """
    defers_loads = reads.left_on_disk is not None
    if within is None and not (prefetch or defers_loads):
        return None
    return Exists(
        [],
        touch=bool(prefetch),
        prefetch=bool(prefetch),
        within_ms=within_ms(within),
        defers_loads=defers_loads,
        hit_percent=reads.hit_percent,
        spare_ms=reads.spare_ms,
        refreshes=bool(prefetch and refreshes),
    )
