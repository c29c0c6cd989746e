"""A connection on a loop: bytes in and out, and nothing waits.

Payloads are sent from where they lie; what is to be sent is queued and leaves with as few system
calls as possible. One wake-up does a bounded piece of work before others get their turn.
"""

from __future__ import annotations

import asyncio
import logging
import select
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any

from p2pkv.clock import SECOND_NS, monotonic
from p2pkv.errors import ProtocolError
from p2pkv.host.interrupts import raise_if_interrupt
from p2pkv.protocol.buffers import ArenaRun
from p2pkv.transport.stream import IOV_MAX, Closed, advance, receive_some, unacknowledged

log = logging.getLogger(__name__)

BUFFER_BYTES = 64 << 10
STEPS_MAX = 32
"""Messages and receives of one wake-up."""
SLICE_BYTES = 1 << 20
"""Received by one wake-up, give or take a socket's buffer."""
OUTGOING_BYTES_MAX = 64 << 20
"""A node does not read from a connection with so much unsent."""
LOOK_NS = SECOND_NS
"""After so long without a system call that moved bytes the kernel is asked."""


class OutgoingMessage:
    """A message on its way out, and the pieces of the arena it holds."""

    __slots__ = ("dones", "left", "size", "views")

    def __init__(self, begin: bytes, payload: Sequence[Any] = ()) -> None:
        self.views = [memoryview(begin)]
        self.dones: list[Callable[[], None]] = []
        self.size = len(begin)
        for piece in payload:
            view = memoryview(piece.view if isinstance(piece, ArenaRun) else piece)
            self.size += len(view)
            self.views.append(view)
            if isinstance(piece, ArenaRun):
                self.dones.append(piece.done)
        self.left = self.size

    def begin(self) -> None:
        """Its first bytes are leaving."""

    def finish(self) -> None:
        """It has left, or never will."""
        for done in self.dones:
            done()


class Stream:
    """A socket on a loop. ``outgoing_max``: with more bytes unsent it does not read."""

    def __init__(
        self, sock: socket.socket, loop: asyncio.AbstractEventLoop, outgoing_max: int = 1 << 62
    ) -> None:
        self.closed = False
        self.progress_ns = monotonic()
        """When bytes last went in either direction."""
        self.queued_total = 0
        """Bytes."""
        self._left_total = 0
        """Bytes that the kernel has taken."""
        self._on_way = 0
        """Bytes that the peer's kernel had not acknowledged when that was asked last."""
        self._sock = sock
        self._fd = sock.fileno()
        self._loop = loop
        self._outgoing_max = outgoing_max
        self._outgoing: deque[OutgoingMessage] = deque()
        self._outgoing_bytes = 0
        self._slice_bytes = 0
        self._reading = self._writing = False
        self._again: asyncio.Handle | None = None
        self._read_on()

    def stands_still(self, now: int, limit_ns: int) -> bool:
        """Whether nothing has moved for so long. To be asked now and then while something is under
        way: what we have sent may be on a slow way for much longer, and that is progress."""
        if self._outgoing and now - self.progress_ns > LOOK_NS:
            on_way = unacknowledged(self._sock)
            if on_way != self._on_way:
                self._on_way, self.progress_ns = on_way, now
        return now - self.progress_ns > limit_ns

    @property
    def arrived_total(self) -> int:
        """Bytes that the peer's kernel has; with those that were queued before a message it tells
        whether that is still on its way. Raises OSError."""
        return self._left_total - unacknowledged(self._sock)

    # -- what a side does

    def _step(self) -> bool:
        """Handle one message, or receive something. False: the loop tells when there is more."""
        raise NotImplementedError

    def _broken(self, error: Exception) -> None:
        """Closed, OSError, ProtocolError, or what else went wrong: nothing more will come."""
        raise NotImplementedError

    # -- reading

    def _read_on(self) -> None:
        if not self._reading and not self.closed:
            self._reading = True
            self._loop.add_reader(self._fd, self._readable)

    def _read_soon(self) -> None:
        self._again = self._again or self._loop.call_soon(self._readable)

    @staticmethod
    def notice_resets(streams: Iterable[Stream]) -> None:
        """uvloop tells of a reset only once, and that turn may end at the bytes before it."""
        reading, poll = {s._fd: s for s in streams if s._reading}, select.poll()
        for fd in reading:
            poll.register(fd, select.POLLHUP)
        for fd, _ in poll.poll(0):
            reading[fd]._read_soon()

    def _stop_reading(self) -> None:
        if self._reading:
            self._reading = False
            self._loop.remove_reader(self._fd)

    def _readable(self) -> None:
        if self._again is not None:
            self._again.cancel()
            self._again = None
        self._slice_bytes = 0
        try:
            more = self._take_turn()
            if self._outgoing and not self._writing:
                self._write()
        except Exception as e:
            raise_if_interrupt(e)
            if not isinstance(e, (Closed, OSError, ProtocolError)):
                # What follows cannot be understood any more, and what it holds is to be given back.
                log.exception("a connection is closed, as a message failed in the middle")
            if not self.closed:
                self._broken(e)
            return
        if more and not self.closed:
            self._again = self._loop.call_soon(self._readable)

    def _take_turn(self) -> bool:
        """Go on until nothing is there (False), or the turn is over (True)."""
        for _ in range(STEPS_MAX):
            if self._outgoing_bytes > self._outgoing_max:
                self._stop_reading()
                return False
            if self.closed or not self._step():
                return False
            if self._slice_bytes > SLICE_BYTES:
                break
        return True

    def _note(self, got: int) -> None:
        if not got:
            raise Closed("the peer closed the connection")
        self._slice_bytes += got
        self.progress_ns = monotonic()

    # -- writing

    def _queue(self, outgoing: OutgoingMessage) -> None:
        """It leaves when ``_write`` is called."""
        self._outgoing.append(outgoing)
        self._outgoing_bytes += outgoing.size
        self.queued_total += outgoing.size

    def _withdraw(self, outgoing: OutgoingMessage) -> None:
        """Nothing of it has left."""
        self._outgoing.remove(outgoing)
        self._outgoing_bytes -= outgoing.size
        self.queued_total -= outgoing.size

    def _send_now(self, data: bytes) -> bytes:
        """What did not leave at once, and is to be queued: an error shows again then."""
        try:
            done = 0 if self._outgoing else self._sock.send(data)
        except OSError as e:
            raise_if_interrupt(e)
            return data
        self.queued_total += done
        self._left_total += done
        return data[done:]

    def _writable(self) -> None:
        try:
            self._write()
        except OSError as e:
            raise_if_interrupt(e)
            if not self.closed:
                self._broken(e)

    def _write(self) -> None:
        while self._outgoing:
            try:
                done = self._sock.sendmsg(self._next_views())
            except BlockingIOError:
                self._want_writable(True)
                return
            self.progress_ns = monotonic()
            self._has_left(done)
        self._want_writable(False)
        self._read_on()

    def _next_views(self) -> list[memoryview]:
        """As much of what is queued as one system call takes."""
        views = self._outgoing[0].views
        if len(self._outgoing) > 1 and len(views) < IOV_MAX:
            views = list(views)
            for outgoing in islice(self._outgoing, 1, None):
                views += outgoing.views[: IOV_MAX - len(views)]
                if len(views) == IOV_MAX:
                    break
        return views[:IOV_MAX]

    def _has_left(self, done: int) -> None:
        self._left_total += done
        while done:
            outgoing = self._outgoing[0]
            if outgoing.left == outgoing.size:
                outgoing.begin()
            if done < outgoing.left:
                outgoing.views = advance(outgoing.views, done)
                outgoing.left -= done
                return
            done -= outgoing.left
            self._outgoing.popleft()
            self._outgoing_bytes -= outgoing.size
            outgoing.finish()

    def _want_writable(self, wanted: bool) -> None:
        if wanted != self._writing:
            self._writing = wanted
            if wanted:
                self._loop.add_writer(self._fd, self._writable)
            else:
                self._loop.remove_writer(self._fd)

    # -- ending

    def _stop(self) -> None:
        """Neither receives nor sends any more; what was queued is given up."""
        self.closed = True
        if self._again is not None:
            self._again.cancel()
            self._again = None
        self._stop_reading()
        self._want_writable(False)
        for outgoing in self._outgoing:
            outgoing.finish()
        self._outgoing.clear()
        self._outgoing_bytes = 0


class Connection(Stream):
    """One that receives into a buffer, and long payloads straight to where they belong."""

    def __init__(
        self,
        sock: socket.socket,
        loop: asyncio.AbstractEventLoop,
        outgoing_max: int = 1 << 62,
    ) -> None:
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._start = self._end = 0
        self._targets: list[memoryview] = []
        super().__init__(sock, loop, outgoing_max)

    def _take_message(self) -> bool:
        """Take the next message from the buffer, or set ``_targets``. False: more has to come."""
        raise NotImplementedError

    def _finish_payload(self) -> None:
        """The ``_targets`` are full."""
        raise NotImplementedError

    def _read_on(self) -> None:
        if not (self._reading or self.closed) and self._end > self._start:
            self._read_soon()
        super()._read_on()

    def _step(self) -> bool:
        """Handle one message, or receive something. False: nothing is there now."""
        if self._targets:
            return self._receive_payload()
        if self._start == self._end:
            self._start = self._end = 0
            if len(self._buffer) > BUFFER_BYTES:
                self._buffer = memoryview(bytearray(BUFFER_BYTES))
        elif self._take_message():
            return True
        elif self._end == len(self._buffer):
            self._make_room()
        room = self._buffer[self._end :]
        try:
            got = self._sock.recv_into(room)
        except BlockingIOError:
            return False
        self._note(got)
        self._end += got
        took = self._take_message()
        # What fitted with room to spare was all: another receive would only delay the answer.
        return got == len(room) or (took and (bool(self._targets) or self._end > self._start))

    def _make_room(self) -> None:
        rest = bytes(self._buffer[self._start : self._end])
        if len(rest) > len(self._buffer) // 2:
            self._buffer = memoryview(bytearray(2 * len(self._buffer)))
        self._buffer[: len(rest)] = rest
        self._start, self._end = 0, len(rest)

    def _fill_from_buffer(self) -> None:
        """Begin with what was received along with the head."""
        while self._targets and self._end > self._start:
            target = self._targets[0]
            n = min(len(target), self._end - self._start)
            target[:n] = self._buffer[self._start : self._start + n]
            self._start += n
            self._targets = advance(self._targets, n)
        if not self._targets:
            self._finish_payload()

    def _receive_payload(self) -> bool:
        try:
            got = receive_some(self._sock, self._targets[:IOV_MAX])
        except BlockingIOError:
            return False
        self._note(got)
        self._targets = advance(self._targets, got)
        if not self._targets:
            self._finish_payload()
        return True

    def _stop(self) -> None:
        self._targets = []
        super()._stop()
