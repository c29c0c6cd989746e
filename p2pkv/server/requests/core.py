"""Calls the native code for reads and puts (``_native/server/request.h``) from Python.

This serves the requests that the native threads do not handle: requests that arrive by ZeroMQ
instead of on a data connection, and requests for which Python must decide which keys may be served.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec import Raw
from msgspec.msgpack import Decoder, encode

from p2pkv._native.library import builtin, ffi
from p2pkv.config import Limits
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Checksums, Kind, Status
from p2pkv.server.requests.responses import Frames
from p2pkv.server.requests.sessions import Sessions
from p2pkv.store.objects import Object
from p2pkv.store.replication_log import Logs

Found = bytes | list[Object | None]
"""The result of a read: a small inline payload, or one referenced object per key.

The response carries either such an object's value or its location in the arena.
"""

TURN_BYTES: Final = 1 << 20
"""A native thread checksums this many bytes of a request before it serves other connections."""

_read: Final = builtin("p2pkv_py_read")
_stage: Final = builtin("p2pkv_py_stage")
_allocate: Final = builtin("p2pkv_py_allocate")
_prepare_room: Final = builtin("p2pkv_py_prepare_room")
_PROGRESS: Final = Decoder(bytes)
_READ: Final = Decoder(tuple[Raw, int, Found])
_STAGED: Final = Decoder(list[Object | Status])


class ServerCore:
    """Owns the node's ``struct p2pkv_service``, which is at ``address``.

    The methods' ``refused`` argument takes the per-key statuses from ``Admission.admit``. They
    raise ProtocolError for a malformed request body.
    """

    def __init__(
        self, logs: Logs, sessions: Sessions, limits: Limits, buckets: int, arriving: Checksums
    ) -> None:
        self.store = store = logs.store
        self._logs = logs
        self._sessions = sessions
        fields = {
            "store": ffi.cast("void *", store.address),
            "sessions": ffi.cast("void *", sessions.address),
            "logs": ffi.cast("void *", logs.address),
            "buckets": buckets,
            "checksums": arriving,
            "batch_keys_max": limits.batch_keys_max,
            "key_bytes_max": limits.key_bytes_max,
            "value_bytes_max": limits.value_bytes_max,
            "head_bytes_max": limits.head_bytes_max,
            "message_bytes_max": limits.message_bytes_max,
            "alloc_ns": sessions.alloc_ns,
            "turn_bytes": TURN_BYTES,
        }
        self._service = ffi.new("struct p2pkv_service *", fields)
        self.address = int(ffi.cast("uintptr_t", self._service))

    @property
    def corrupt_total(self) -> int:
        """The number of put values that arrived with a wrong checksum."""
        return int(self._service.corrupt)

    @property
    def located_remotely_total(self) -> int:
        """The number of values whose addresses were returned to remote clients for UCX reads."""
        return int(self._service.located_remotely)

    @property
    def allocated_remotely_total(self) -> int:
        """The number of values that were allocated for clients on other hosts."""
        return int(self._service.allocated_remotely)

    def admit_remote_writers(self, admitted: bool) -> None:
        """Sets whether native threads may allocate for RDMA writers without calling Python."""
        self._service.admits_remote = admitted

    def publish_revision(self, revision: int) -> None:
        """Sets the revision of the ring that responses on data connections carry from now on."""
        self._service.revision = revision

    def read(
        self, kind: Kind, body: wire.Body, refused: bytes, now: int, attached: bool
    ) -> tuple[int, Any, Found]:
        """Runs a GET, EXISTS, MATCH or TTL. Returns the response's kind and body, and its values.

        ``attached`` is True if the client reads values by UCX (``Session.attached``).
        """
        result = self._call(_read, kind, body, refused, now, attached)
        response, response_kind, found = _READ.decode(result)
        return response_kind, wire.decode_body(response_kind, response), found

    def stage(
        self, put: wire.Put, frames: Frames, refused: bytes, now: int
    ) -> list[Object | Status]:
        """Copies a put's values into the arena. Returns a sealed object or a status per key.

        The caller commits or aborts each object.
        """
        return _STAGED.decode(self._call(_stage, Kind.PUT, put, refused, now, list(frames)))

    def allocate(self, put: wire.Put, now: int) -> list[Object | Status]:
        """Allocates an object per key. A key that gets no object gets its final put status."""

        def allocate_some(items: list[int]) -> list[Object | Status]:
            some = wire.Put(
                [put.keys[i] for i in items], [put.sizes[i] for i in items], put.options
            )
            return _STAGED.decode(self._call(_allocate, Kind.PUT, some, b"", now))

        return self.store.with_pages(put.sizes, allocate_some)

    def prepare_room(self, put: wire.Put, replicated: bool, progress: bytes, now: int) -> bytes:
        """Evicts and moves some values ahead of the allocation of a put's first value.

        Returns the ``progress`` for the next call. It is empty at first, and when no work is left.
        """
        result = self._call(_prepare_room, Kind.PUT, put, b"", now, progress, replicated)
        return _PROGRESS.decode(result)

    def _call(self, native: Callable[..., bytes], kind: Kind, body: wire.Body, *more: Any) -> bytes:
        result = native(self.store.address and self.address, kind, encode(body), *more)
        if not result:
            raise ProtocolError(f"{kind.name}: a field is out of its range")
        return result
