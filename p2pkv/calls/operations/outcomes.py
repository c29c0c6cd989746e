"""Maps statuses, rejected requests and missing responses to retries or exceptions. Does no I/O.

Some outcomes are retryable. Each of the others becomes a specific exception that names its key.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pkv import errors
from p2pkv.config.config_sources import variable_of
from p2pkv.errors import P2PKVError, ProtocolError
from p2pkv.protocol.tenants import slot_of, without_prefix
from p2pkv.protocol.wire import Error, Fault, Status

RETRY = frozenset({Status.NOT_PRIMARY, Status.MOVING, Status.STALLED})
"""Statuses after which the key is retried, with a new ring and after a pause."""

PASSING_FAULTS = frozenset({Fault.NOT_READY, Fault.SESSIONS_MAX, Fault.NO_SESSION})
"""Retryable rejections of a whole request. The request has not run."""

TOO_LATE = errors.DeadlineExceeded, errors.Stalled, errors.Unreachable
"""The errors that a read with ``within`` reports as misses."""

DEADLINE, DEFERRED = "deadline", "deferred"

_FINAL: dict[int, tuple[type[P2PKVError], str]] = {
    Status.MISS: (errors.Miss, "was not found"),
    Status.OUT_OF_MEMORY: (
        errors.OutOfMemory,
        "found no room even after eviction, and its node reported no cause: release hard pins or "
        "zero_copy views, or raise memory_limit_bytes",
    ),
    Status.QUOTA: (errors.QuotaExceeded, "is over its node's hard_pin_quota, or its share of that"),
    Status.TOO_LARGE: (errors.TooLarge, "has a value larger than its node's memory"),
    Status.CONFLICT: (errors.Conflict, "is no longer allocated or open"),
    Status.CORRUPT: (errors.CorruptValue, "was corrupted in transit"),
    Status.INVALID: (errors.InvalidArgument, "was refused by its node"),
    Status.NOT_ENOUGH_REPLICAS: (errors.NotEnoughReplicas, "has fewer copies than requested"),
    Status.INDETERMINATE: (errors.Indeterminate, "may or may not have been changed"),
}

_FOR_TENANTS: dict[int, str] = {
    Status.OUT_OF_MEMORY: (
        "does not fit into this tenant's share of its node: release hard pins or views, or ask for "
        "a higher --memory-min or --memory-max"
    ),
    Status.QUOTA: (
        "is over this tenant's share of hard_pin_quota: unpin values, or ask for a higher "
        "--memory-min"
    ),
}

_REFUSALS: dict[int, type[P2PKVError]] = {
    Fault.CLUSTER: errors.ClusterMismatch,
    Fault.DENIED: errors.PermissionDenied,
}

_BUCKET_WAITS = {Status(status).name.lower() for status in RETRY}
_IF_GONE = "if a node is permanently lost, run `p2pkv forget NODE`"


def name_of(key: bytes) -> str:
    """Returns the name of a key for messages."""
    return f"key {without_prefix(key)[:80]!r}"


def over_own_limit(name: str, limit: int) -> str:
    """Returns the message for an exceeded client limit, including how to raise the limit."""
    return (
        f"limit {name} = {limit} of this client: raise limits.{name} "
        f"({variable_of(f'limits.{name}')}), up to the nodes' limit"
    )


def error_of(status: int, key: bytes) -> P2PKVError:
    """Returns the error for a status that is neither success nor retryable."""
    kind, text = _FINAL.get(status, (ProtocolError, f"got the unexpected status {status}"))
    if slot_of(key):
        text = _FOR_TENANTS.get(status, text)
    return kind(f"{name_of(key)} {text}")


def refusal(error: Error, what: str) -> P2PKVError:
    """Returns the error for a rejected request that is not retryable."""
    return _REFUSALS.get(error.fault, ProtocolError)(f"{what}: refused: {error.message}")


def indeterminate(why: str, what: str) -> errors.Indeterminate:
    """Returns the error for a write whose outcome is unknown."""
    return errors.Indeterminate(f"{what} may or may not have been changed: {why}")


def gave_up(reason: str, what: str) -> P2PKVError:
    """Returns the error for a passed deadline. ``reason`` is why the last attempt was repeated."""
    if reason in _BUCKET_WAITS:
        return errors.Stalled(
            f"{what}: its bucket is {reason} and the deadline passed; try again later, or run "
            f"`p2pkv status` for the cause; {_IF_GONE}"
        )
    if reason in (DEADLINE, DEFERRED):
        return errors.DeadlineExceeded(f"{what}: no response before the deadline")
    return errors.Unreachable(
        f"{what}: its primary could not be reached before the deadline ({reason}); {_IF_GONE}"
    )


def out_of_reach(owner: str, reason: str, what: str) -> errors.Unreachable:
    """Returns the error for a primary that cannot be connected to, and that nobody has replaced."""
    return errors.Unreachable(
        f"{what}: its primary {owner} could not be reached ({reason}), and no other node has "
        f"taken over; `p2pkv status` shows whether the node and etcd are up; {_IF_GONE}"
    )


def only(results: Sequence[Any]) -> Any:
    """Returns the result of a call for one key, or raises it if it is an error."""
    if isinstance(results[0], P2PKVError):
        raise results[0]
    return results[0]


def late_as(miss: Any, results: list[Any]) -> list[Any]:
    """Returns the results of a read with ``within``, with ``miss`` for each that came too late."""
    return [miss if isinstance(result, TOO_LATE) else result for result in results]


def all_of(results: list[Any]) -> list[Any]:
    """Returns the results of a batch. Raises BatchError if an error is among them."""
    if any(issubclass(kind, P2PKVError) for kind in set(map(type, results))):
        raise errors.BatchError(results)
    return results
