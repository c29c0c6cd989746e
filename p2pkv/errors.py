"""Defines the exceptions that p2pkv raises.

    P2PKVError
    ├── InvalidArgument (ValueError)  bad input; nothing was changed
    │   ├── TooLarge                  a key, value, batch or message over its limit
    │   ├── OutOfRange (IndexError)   a byte range extends past the end of the value
    │   ├── TensorMismatch            the stored value does not match the requested tensor
    │   └── ConfigError               a setting has a value that is not allowed
    ├── Miss (KeyError)               the key does not exist (expire, kv[key], del kv[key])
    ├── Unreachable (ConnectionError) the key's primary is unreachable, or no cluster was found
    ├── DeadlineExceeded (TimeoutError)  timeout of a read, or of a write that cannot have run
    ├── Indeterminate                 a write that may or may not have run
    ├── NotEnoughReplicas             fewer copies in sync than required; may be written
    ├── Stalled                       the primary is up but may not serve (fenced, lost bucket)
    ├── OutOfMemory (MemoryError)     eviction could not free enough memory
    │   └── QuotaExceeded             a quota is exhausted, such as that for pins or views
    ├── CorruptValue                  bytes differ from what was written
    ├── Conflict                      an allocation, token or session no longer exists;
    │                                 ``kv[key] = value`` on a key that was put write_once
    ├── ProtocolError                 a peer does not speak this protocol or version
    ├── ClusterMismatch               the cluster's fixed parameters or secret key differ
    ├── PermissionDenied              a tenant's key file does not allow the call
    ├── AuthorityUnavailable          etcd does not respond
    ├── TooManyOpenFiles (OSError)    this process may not open the descriptors that a call needs
    ├── DeviceError (RuntimeError)    a GPU's driver rejected a copy
    ├── ForkedClient / ClosedClient   the client cannot be used here / any more
    └── BatchError                    some keys of a batch failed; ``results`` has each outcome

``may_have_taken_effect`` says whether the operation may have changed the store. It is set by
Indeterminate, by NotEnoughReplicas, by the ClosedClient of a write that was in flight, and by a
BatchError that contains one of them. Otherwise the failed keys were not changed.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Any, cast


class _FalseUnlessSet:
    """The default of an exception's flag.

    Ray raises a proxy that subclasses the exception's class, and forwards only missing attributes.
    A plain class attribute would therefore hide the value that was set on the exception.
    """

    def __set_name__(self, kind: type, name: str) -> None:
        self._name = name

    def __get__(self, error: object, kind: type | None = None) -> bool:
        forward = getattr(type(error), "__getattr__", None)
        try:
            return bool(forward and forward(error, self._name))
        except AttributeError:
            return False


class P2PKVError(Exception):
    """The base class of every exception that p2pkv raises on purpose."""

    may_have_taken_effect: bool = cast("bool", _FalseUnlessSet())

    def __str__(self) -> str:
        return str(self.args[0]) if self.args else type(self).__name__


class InvalidArgument(P2PKVError, ValueError):
    """An argument is not acceptable; the message names it and the limit. Nothing was changed."""


class TooLarge(InvalidArgument):
    """A key, value, batch or message is over its limit."""


class OutOfRange(InvalidArgument, IndexError):
    """A byte range extends past the end of the value, which has ``size`` bytes."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.size: int = args[1] if len(args) > 1 else 0


class TensorMismatch(InvalidArgument):
    """The stored value is not a tensor, or has a different dtype or shape. The message names
    both."""


class ConfigError(InvalidArgument):
    """A configuration field has a value that is not allowed.

    ``field`` is the field's dotted name, or "" if no single field is to blame.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.field: str = args[1] if len(args) > 1 else ""


class Miss(P2PKVError, KeyError):
    """The key is not in the store."""


class Unreachable(P2PKVError, ConnectionError):
    """The key's primary, or the whole cluster, could not be reached. The message says why."""


class DeadlineExceeded(P2PKVError, TimeoutError):
    """No response arrived before the deadline. Nothing was changed."""


class Indeterminate(P2PKVError):
    """The write was sent, but no response arrived. It has taken effect either once or not at all.

    ``delete_range`` also raises it if it fails after it has deleted some of the keys.
    """

    may_have_taken_effect = True


class NotEnoughReplicas(P2PKVError):
    """Fewer copies are in sync than the cluster's ``min_in_sync`` or the call's ``min_replicas``
    requires. The write may still have been applied on the copies that are in sync."""

    may_have_taken_effect = True


class Stalled(P2PKVError):
    """The bucket cannot be served now: its primary is fenced or lost, or it is being moved."""


class OutOfMemory(P2PKVError, MemoryError):
    """The node has no free memory for the value, and could not free enough by eviction."""


class QuotaExceeded(OutOfMemory):
    """A quota is exhausted, such as the quota for hard-pinned bytes or for zero-copy views."""


class CorruptValue(P2PKVError):
    """The bytes that were read differ from those that were written.

    The call returns none of them, and whatever is left in the caller's buffer is not the value.
    ``key`` is the value's key. ``place`` names where the damage was found: either the node, with
    the bucket and the offset in its memory, or the transfer from that node. Both are empty if the
    error is about a malformed tensor, or about a put whose bytes reached the node damaged.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.key: bytes = args[1] if len(args) > 1 else b""
        self.place: str = args[2] if len(args) > 2 else ""


class Conflict(P2PKVError):
    """An allocation, transfer token or session does not exist, or no longer exists.

    ``kv[key] = value`` also raises it if nothing was stored because the key was put ``write_once``.
    Other causes are a concurrent change of the cluster metadata, and a UCX memory region that is in
    use or overlaps another.
    """


class ProtocolError(P2PKVError):
    """A peer sent a message that this version does not understand."""


class ClusterMismatch(P2PKVError):
    """The cluster has different fixed parameters or another secret key. The message says which."""


class PermissionDenied(P2PKVError):
    """The tenant's key file does not allow the call; the message says why. Nothing was changed."""


class AuthorityUnavailable(P2PKVError):
    """etcd gave no definite response before the deadline."""


class TooManyOpenFiles(P2PKVError, OSError):
    """This process has too few free file descriptors for the call, so nothing was sent.

    The message usually names the limit and how many are in use.
    """

    errno = errno.EMFILE  # On the class, since OSError's own attribute is None in Ray's proxy.


class DeviceError(P2PKVError, RuntimeError):
    """The GPU's driver rejected an operation. The message gives the driver's reason."""


class ForkedClient(P2PKVError, RuntimeError):
    """A forked process needs what only its parent may use: a node, a connection, or gRPC."""


class ClosedClient(P2PKVError, RuntimeError):
    """The client was closed. ``may_have_taken_effect`` is true for a write that was in flight."""


class BatchError(P2PKVError):
    """Some keys of a batch failed.

    ``results`` has one entry for each key, in the order of the call: either what the call would
    have returned for that key, or its exception. The message says how many keys failed, and gives
    the first reason. Pickling turns zero-copy views among the results into bytes.
    """

    def __init__(self, results: Sequence[Any]) -> None:
        self.results = list(results)
        failures = [r for r in self.results if isinstance(r, P2PKVError)]
        first = failures[0] if failures else None
        super().__init__(
            f"{len(failures)} of {len(self.results)} keys failed; first: "
            f"{type(first).__name__}: {first}"
        )
        self.failures = failures
        self.may_have_taken_effect = self.indeterminate

    def __reduce__(self) -> tuple[Any, ...]:
        results = [bytes(r) if isinstance(r, memoryview) else r for r in self.results]
        return type(self), (results,), vars(self) | {"args": self.args, "results": results}

    @property
    def indeterminate(self) -> bool:
        """True if the write of any failed key may have taken effect."""
        return any(f.may_have_taken_effect for f in self.failures)
