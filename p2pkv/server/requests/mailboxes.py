"""Passes small messages between clients, so that engines need no ports of their own.

A *mailbox* is named by a key, which gives it a tenant and a node. It exists while a client keeps
sending RECEIVE, which the node answers as soon as there is a message (long polling). Nothing is
stored or replicated, and a message is delivered at most once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind, Status
from p2pkv.server.requests import responses
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session, Sessions

LINGER_S = 2.0
"""After a response, a mailbox waits this long for its client's next RECEIVE."""
QUEUED_BYTES_MAX = 1 << 20
"""A mailbox rejects messages while it holds this many bytes, or ``wire.MAIL_MAX`` messages."""


@dataclass(eq=False)
class _Mailbox:
    session: Session
    queued: list[bytes] = field(default_factory=list)
    waiting: Deferred | None = None
    timer: asyncio.TimerHandle | None = None


class Mailboxes:
    """A session has at most one mailbox, so the limit on sessions also bounds the mailboxes."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions
        self._by_key: dict[bytes, _Mailbox] = {}
        self._keys: dict[Session, bytes] = {}

    @property
    def handlers(self) -> Mapping[Kind, Handler]:
        return {Kind.POST: self._post, Kind.RECEIVE: self._receive}

    def _post(self, session: Session, body: wire.Post, frames: Frames, now: int) -> Response:
        mailbox = self._by_key.get(body.key)
        if mailbox is None or mailbox.session.id not in self._sessions.connected():
            return responses.statuses([Status.MISS])
        queued = mailbox.queued
        if len(queued) >= wire.MAIL_MAX or sum(map(len, queued)) >= QUEUED_BYTES_MAX:
            return responses.statuses([Status.QUOTA])
        queued.append(body.message)
        if mailbox.waiting:
            self._respond(body.key)
        return responses.statuses([Status.OK])

    def _receive(self, session: Session, body: wire.Receive, frames: Frames, now: int) -> Deferred:
        key = body.key
        if (former := self._keys.get(session, key)) != key:
            self._close(former)
        queued = self._close(key) if key in self._by_key else []
        self._by_key[key], self._keys[session] = _Mailbox(session, queued, mail := Deferred()), key
        if queued:
            self._respond(key)
        else:
            loop = asyncio.get_running_loop()
            self._by_key[key].timer = loop.call_later(body.wait_ms / 1000, self._respond, key)
        return mail

    def _respond(self, key: bytes) -> None:
        mailbox = self._by_key[key]
        messages, mailbox.queued = mailbox.queued, []
        _end_wait(mailbox, messages)
        mailbox.timer = asyncio.get_running_loop().call_later(LINGER_S, self._close, key)

    def _close(self, key: bytes) -> list[bytes]:
        """Removes a mailbox, and returns its undelivered messages."""
        mailbox = self._by_key.pop(key)
        del self._keys[mailbox.session]
        _end_wait(mailbox, [])
        return mailbox.queued


def _end_wait(mailbox: _Mailbox, messages: list[bytes]) -> None:
    waiting, mailbox.waiting = mailbox.waiting, None
    if mailbox.timer:
        mailbox.timer.cancel()
    if waiting:
        waiting.complete((Kind.MAIL, wire.Mail(messages), ()))
