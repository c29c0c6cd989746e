"""Read connections in native code (see read_protocol.h): a client's end, and a node's threads."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any, Final, Protocol

from p2pkv import _native
from p2pkv._native import Pieces

KEYS_MAX: Final = 4096
"""Of one request."""
GET: Final = 1
EXISTS: Final = 2
MATCH: Final = 3
ASK: Final = -1
"""Among sizes: the owner is to be asked for this value."""
MISS: Final = -2
"""Among sizes: there is no such value."""
MISS_BYTE: Final = 1
ASK_BYTE: Final = 255
"""The same in answers to EXISTS and MATCH."""
PROTOCOL: Final = 2
PREFACE_BYTES: Final = 32
TOKEN_BYTES: Final = 16

_ffi, _lib = _native.core


_link, _object, _time = ctypes.c_size_t, ctypes.py_object, ctypes.c_longlong
_ask = _native.function("p2pkv_py_read_ask", _link, ctypes.c_int, _object, _time)
_table = _native.function("p2pkv_py_read_table_of", _link, _time)
_into = _native.function("p2pkv_py_read_into", _link, ctypes.c_size_t, _time)
_values = _native.function("p2pkv_py_read_values", _link, _object, _time)
_all = _native.function("p2pkv_py_read_all", _link, ctypes.c_int, _object, _time)
_owners = _native.function(
    "p2pkv_py_read_owners", _object, _object, _object, _time, _time, ctypes.c_int
)


def preface(token: bytes) -> bytes:
    """What a client's end begins with."""
    return b"P2KVREAD" + bytes([PROTOCOL]) + bytes(7) + token


def parse(data: bytes) -> tuple[int, int, int]:
    """The request that ``data`` begins with: (bytes, kind, keys); bytes 0: not all is there; -1:
    it is none."""
    kind, count = _ffi.new("uint32_t *"), _ffi.new("uint32_t *")
    taken = int(_lib.p2pkv_read_parse(data, len(data), kind, count))
    return taken, int(kind[0]), int(count[0])


class ReadEnd:
    """A client's end: one request at a time, first ``ask``, then ``table``, then the values; or
    ``call``, which is all of it.

    Errors are numbers as in ``_native``, EPROTO for what is no reply; after one the connection is
    somewhere inside a message. ``payload_max``: a reply with more bytes of values is refused.
    """

    __slots__ = ("_address", "_link")

    def __init__(self, fd: int, payload_max: int, spin_ns: int) -> None:
        """``fd`` is a blocking socket."""
        self._link = _ffi.new("p2pkv_read_link *")
        self._link.fd, self._link.payload_max, self._link.spin_ns = fd, payload_max, spin_ns
        self._link.spin_pays = 1
        self._address = int(_ffi.cast("uintptr_t", self._link))

    def call(
        self, kind: int, keys: list[bytes], deadline_ns: int
    ) -> tuple[int, Any, list[bytes | None] | None]:
        """(error, table, values) of a request; the values of a GET only."""
        result: tuple[int, Any, list[bytes | None] | None] = _all(
            self._address, kind, keys, deadline_ns
        )
        return result

    def ask(self, kind: int, keys: list[bytes], deadline_ns: int) -> int:
        """Send a request of 1 to KEYS_MAX keys; the error, or 0. Raises ValueError, TypeError."""
        error: int = _ask(self._address, kind, keys, deadline_ns)
        return error

    def table(self, deadline_ns: int) -> tuple[int, Any]:
        """(error, table). GET: sizes, MISS or ASK; EXISTS: a byte per key, 0 if it is there,
        MISS_BYTE or ASK_BYTE; MATCH: how many keys are there, from the start, and such a byte of
        the next one (0: there is none)."""
        error, table, _ = _table(self._address, deadline_ns)
        return error, table

    def values(self, sizes: list[int], deadline_ns: int) -> tuple[int, list[bytes | None]]:
        """(error, the values): each an object of its own, None where none is sent."""
        result: tuple[int, list[bytes | None]] = _values(self._address, sizes, deadline_ns)
        return result

    def into(self, targets: Sequence[memoryview], deadline_ns: int) -> int:
        """Receive the values, one after the other, into targets of together their bytes."""
        pieces = Pieces.targets(targets)
        error: int = _into(self._address, pieces._address, deadline_ns)
        return error

    # -- for ``Owners``

    @property
    def torn(self) -> bool:
        """Whether a batch of ``Owners`` ended somewhere inside a message."""
        return bool(self._link.torn)

    def use_until(self, moment_ns: int) -> None:
        """``Owners`` may use it until then."""
        self._link.until_ns = moment_ns

    def close(self) -> None:
        """Its socket is closed: it is of no use to ``Owners`` any more."""
        self._link.fd = -1


class Owners(Protocol):
    """Read connections, by the buckets that their nodes answer for: a native call asks for a batch
    and takes what comes, without the GIL.

    For one thread at a time. Keys, str or bytes, and targets are lists; ``timeout`` is None or in
    seconds. What is wrong with an argument is not told: such a call gives NotImplemented, and so
    does one of which nothing is known. A batch of which something is known gives (results, numbers
    of the keys that are to be asked for otherwise); one of which all is, the results.
    """

    def get(self, key: Any, timeout: Any) -> Any:
        """The value, None if it is not there."""

    def batch_get(self, keys: Any, timeout: Any) -> Any:
        """The values."""

    def batch_get_into(self, keys: Any, targets: Any, timeout: Any) -> Any:
        """The size of each value that is now in its target, None if it is not there."""

    def batch_exists(self, keys: Any, timeout: Any) -> Any:
        """Whether each is there."""

    def match_prefix(self, keys: Any, timeout: Any) -> Any:
        """How many are there, from the start."""

    def take_late(self) -> bool:
        """Whether a node did not answer in time since this was asked last."""


def owners_of(
    members: list[int],
    ends: Sequence[ReadEnd | None],
    timeout_ns: int,
    patience_ns: int,
    part: int,
) -> Owners:
    """``members``: by bucket, a number into ``ends``, or -1. A call that is given no timeout has
    ``timeout_ns``; it waits for the ``part``-th part of its time, for ``patience_ns`` at most."""
    links = [end._address if end is not None else 0 for end in ends]
    owners: Owners = _owners(members, links, list(ends), timeout_ns, patience_ns, part)
    return owners
