"""Delivers the messages of recalls at fixed points of the virtual time."""

from __future__ import annotations

from queue import SimpleQueue
from typing import Any

from lib.playback.timing import TIMEOUT_S
from p2pkv.testing.waiting import wait_for


class Mail:
    """The messages take their real way through a node, and then wait for ``deliver``.

    ``connector`` is the scheduler's. One without recalls, as in an earlier release, gets no mail.
    """

    def __init__(self, connector: Any) -> None:
        self._mailbox = getattr(getattr(connector, "_recalls", None), "mailbox", None)
        self._arrived: SimpleQueue[bytes] = SimpleQueue()
        self._has_posted = False

    def hold(self) -> None:
        if (mailbox := self._mailbox) is None:
            return
        wait_for(lambda: mailbox.is_open, "the engine's mailbox is open")
        post = mailbox.post

        def post_and_note(*arguments: Any) -> None:
            self._has_posted = True
            post(*arguments)

        mailbox.post, mailbox._deliver = post_and_note, self._arrived.put

    def release(self) -> None:
        """Undoes ``hold``."""
        self.deliver()
        if self._mailbox:
            del self._mailbox.post, self._mailbox._deliver

    def take_posted(self) -> bool:
        """Returns True if the engine has sent a message since the last call."""
        has_posted, self._has_posted = self._has_posted, False
        return has_posted

    def deliver(self) -> None:
        """Gives the engine all that was sent to it so far. An empty message marks their end."""
        if (mailbox := self._mailbox) and mailbox._send(mailbox._engine, b""):
            while message := self._arrived.get(timeout=TIMEOUT_S):
                type(mailbox)._deliver(mailbox, message)
