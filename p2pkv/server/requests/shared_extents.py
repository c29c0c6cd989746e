"""Tracks the values in the node's memory of which local clients hold zero-copy views.

Each viewed object stays referenced until the client releases it or its connection closes. Each
connection has a dict, ``shared``, that maps ids to these objects. For the memory that clients write
to, see ``_native/server/extents.h``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from p2pkv.protocol import wire
from p2pkv.protocol.requests import VIEWS_MAX
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.requests.admission import Admission
from p2pkv.server.requests.quarantine import Quarantine
from p2pkv.server.requests.sessions import Session, Sessions, Shared
from p2pkv.store.objects import Object
from p2pkv.store.store import Store


class SharedExtents:
    """Grants and releases zero-copy views of values in the arena.

    ``view_quota_bytes`` limits the views of one client; 0 means a quarter of the arena.
    """

    def __init__(
        self,
        admission: Admission,
        store: Store,
        sessions: Sessions,
        quarantine: Quarantine,
        view_quota_bytes: int,
    ) -> None:
        self.quarantine = quarantine
        self.views = 0
        """The number of views that all clients have."""
        self._admission = admission
        self._store = store
        self._sessions = sessions
        self._view_quota_bytes = view_quota_bytes

    def view(self, session: Session, body: wire.Open, now: int) -> Response:
        """Responds with the locations of values that a local client reads in the arena.

        The values are neither moved nor freed until the client releases them or disconnects.
        """
        shared = session.shared
        assert shared is not None
        count = len(body.keys)
        tokens, sizes, offsets = [0] * count, [0] * count, [0] * count
        quota = self._view_quota_bytes or self._store.stats().size_bytes // 4
        quota_left = quota - sum([o.extent_bytes for o in shared.values()])
        held_memory = self._sessions.held_memory
        if session.tenant is not None:
            quota_left = min(quota_left, held_memory.bytes_left(session.tenant))

        def run(items: list[int], buckets: Sequence[int], keys: Sequence[bytes]) -> Sequence[int]:
            nonlocal quota_left
            found = self._store.find_batch(buckets, keys, now, use=True, hold=True)
            statuses = bytearray()
            viewed: list[tuple[int, Object]] = []
            for i, item in zip(items, found, strict=True):
                if item is None:
                    statuses.append(Status.MISS)
                elif item.extent_bytes <= quota_left and len(shared) < VIEWS_MAX:
                    quota_left -= item.extent_bytes
                    viewed.append((i, item))
                    statuses.append(Status.OK)
                else:
                    statuses.append(Status.QUOTA)
            self._store.acquire_batch([item for _, item in viewed])
            self._store.release_batch(filter(None, found))
            for (i, item), id in zip(viewed, self._sessions.numbers(len(viewed)), strict=True):
                shared[id] = item
                self.views += 1
                held_memory.add(session.tenant, id, (item.size,), now)
                tokens[i], sizes[i], offsets[i] = id, item.size, item.offset
            return statuses

        _, response, _ = self._admission.each(body.keys, now, run, reads=True)
        return Kind.OPENED, wire.Opened(response.statuses, tokens, sizes, offsets=offsets), ()

    def release_views(self, shared: Shared, ids: Iterable[int]) -> bool:
        """Releases the views among ``ids``, and returns True if there were any."""
        views = {id for id in ids if id in shared}
        if views:
            self._sessions.held_memory.remove(views)
            self.views -= len(views)
            self._store.release_batch([shared.pop(id) for id in views])
        return bool(views)
