"""Converts a client call's results and exceptions into one *outcome* (result or error) per key."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import repeat
from operator import is_
from typing import Any

from p2pkv import errors
from p2pkv.client_access import Key
from p2pkv.errors import BatchError, P2PKVError

TROUBLE = (
    errors.Unreachable,
    errors.DeadlineExceeded,
    errors.Stalled,
    errors.Indeterminate,
    errors.AuthorityUnavailable,
    errors.ClusterMismatch,
    errors.ProtocolError,
    errors.ConfigError,  # etcd rejects this client
    errors.TooManyOpenFiles,
)
"""These errors indicate a problem with a node, not with the key."""


class NotAsked(errors.Unreachable):
    """The request was not sent, for example because the node's circuit breaker is open or the job
    was dropped from its queue."""


def attempt(keys: Sequence[Key], call: Callable[[], list[Any]]) -> list[Any]:
    """Returns the call's outcomes. If it raises a P2PKVError, every key gets that error."""
    try:
        return call()
    except P2PKVError as e:
        return [e] * len(keys)


def outcomes_of(call: Callable[[Sequence[Any]], Sequence[Any]], items: Sequence[Any]) -> list[Any]:
    """Returns each item's outcome. Node failures become outcomes; usage errors are raised."""
    try:
        return list(call(items))
    except BatchError as e:
        return e.results
    except TROUBLE as e:
        return [e] * len(items)


def hits_from_start(outcomes: Sequence[Any]) -> int:
    """Returns the number of leading outcomes that are True, which is the prefix hit length."""
    # A long prompt has thousands of outcomes, so this loop stays in C.
    return [*map(is_, outcomes, repeat(True)), False].index(False)
