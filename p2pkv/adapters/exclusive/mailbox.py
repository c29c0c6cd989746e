"""An engine's mailbox, through which it exchanges the messages of recalls with other engines.

The mailbox is on a node (``server/requests/mailboxes.py``), under a key with the engine's id. That
id is in the engine's directory entries. One thread waits for messages, and others send in the
background.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec import DecodeError, msgpack

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.exclusive.recalls import Message
from p2pkv.client_access import ClientAccess, mailboxes
from p2pkv.errors import P2PKVError

log = logs.logger(__name__)

LISTEN_S = 5.0
"""An idle engine sends a request to its mailbox's node at this interval."""
RETRY_S = 1.0
"""It tries again after this long if the mailbox's node has failed, or has ended a wait early."""

_decoder = msgpack.Decoder(Message)


def key_of(engine: int) -> bytes:
    return b"kv-mailbox:%d" % engine


class Mailbox:
    """``received`` gets each message, and ``undelivered`` each own one that has not arrived. Both
    run on background threads."""

    def __init__(
        self,
        cache: Cache,
        engine: int,
        received: Callable[[Message], None],
        undelivered: Callable[[Message], None],
    ) -> None:
        self._cache, self._access, self._engine = cache, ClientAccess(cache.client), engine
        self._received, self._undelivered = received, undelivered
        self.is_open = False
        """True if other engines can reach this one."""
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._listen, name="p2pkv-mailbox", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def post(self, engine: int, message: Message) -> None:
        def send() -> None:
            if not self._send(engine, msgpack.encode(message)):
                self._undelivered(message)

        self._cache.submit_lookup(Job(send, lambda why: self._undelivered(message)))

    def _send(self, engine: int, data: bytes) -> bool:
        away = self._cache.calls.health.unavailable
        post = partial(mailboxes.post, key=key_of(engine), message=data, away=away)
        with suppress(P2PKVError):
            return self._access.run(post, self._cache.config.lookup_timeout_s)
        return False

    def _listen(self) -> None:
        while not self._closed.is_set():
            # The first request returns at once, to tell whether the mailbox works.
            wait_s, began = LISTEN_S * self.is_open, time.monotonic()
            messages = self._receive(wait_s)
            self.is_open = messages is not None
            for data in messages or ():
                self._deliver(data)
            # A node ends the wait when another client takes the mailbox, as an engine that was
            # restored from this one's snapshot would. Without a pause, the two would take turns.
            was_displaced = messages == [] and time.monotonic() - began < wait_s / 2
            self._closed.wait(RETRY_S if was_displaced or not self.is_open else 0)

    def _receive(self, wait_s: float) -> list[bytes] | None:
        receive = partial(mailboxes.receive, key=key_of(self._engine), wait_ms=int(wait_s * 1000))
        try:
            return self._access.run(receive, wait_s + self._cache.config.probe_timeout_s)
        except P2PKVError as e:  # Lookups and saves get the same error, and log it.
            log.debug("no recalls can be received: %s", e)
            return None

    def _deliver(self, data: bytes) -> None:
        try:
            with suppress(DecodeError):  # A later release may have further messages.
                self._received(_decoder.decode(data))
        except Exception:  # Without this thread, other engines would wait for each recall.
            log.exception("a message from another engine was dropped")

    def close(self) -> None:
        """Call it before the cache is closed."""
        self._closed.set()
        if self.is_open and self._send(self._engine, b""):  # This ends the thread's wait.
            self._thread.join(self._cache.config.probe_timeout_s)
