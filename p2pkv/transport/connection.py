"""Non-blocking connections on an event loop: they queue, send and receive bytes.

Payloads are queued without copying, and queued messages are sent with as few system calls as
possible. One wake-up reads a bounded number of messages and bytes before other connections are
served.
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
from p2pkv.transport.batched_readers import BatchedReaders
from p2pkv.transport.stream import IOV_MAX, Closed, advance, receive_some, unacknowledged

log = logging.getLogger(__name__)

BUFFER_BYTES = 64 << 10
STEPS_MAX = 32
"""One wake-up handles at most this many messages and receives."""
SLICE_BYTES = 1 << 20
"""One wake-up receives about this many bytes at most."""
OUTGOING_BYTES_MAX = 64 << 20
"""A node stops reading from a connection that has this many bytes unsent."""
LOOK_NS = SECOND_NS
"""The kernel is polled for progress after this long without a system call that moved bytes."""


class OutgoingMessage:
    """A queued message, with callbacks that release the arena memory that its payload
    references."""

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
        """Is called when the message's first bytes leave."""

    def finish(self) -> None:
        """Releases the payload, because the message has left or never will."""
        for done in self.dones:
            done()


class Stream:
    """A socket on a loop. It stops reading while more than ``outgoing_max`` bytes are unsent."""

    def __init__(
        self, sock: socket.socket, loop: asyncio.AbstractEventLoop, outgoing_max: int = 1 << 62
    ) -> None:
        self.closed = False
        self.progress_ns = monotonic()
        """The time at which bytes last moved in either direction."""
        self.queued_total = 0
        """The bytes that were queued so far."""
        self._left_total = 0
        """The bytes that the kernel has taken so far."""
        self._on_way = 0
        """The bytes that the peer's kernel had not acknowledged at the last check."""
        self._sock = sock
        self._fd = sock.fileno()
        self._loop = loop
        self._readers: asyncio.AbstractEventLoop | BatchedReaders = loop
        self._outgoing_max = outgoing_max
        self._outgoing: deque[OutgoingMessage] = deque()
        self._outgoing_bytes = 0
        self._slice_bytes = 0
        self._reading = self._writing = False
        self._again: asyncio.Handle | None = None
        self._read_on()

    def stands_still(self, now: int, limit_ns: int) -> bool:
        """Returns True if nothing has moved for ``limit_ns``.

        Call it periodically during a transfer. Bytes that are still crossing a slow link count as
        progress.
        """
        if self._outgoing and now - self.progress_ns > LOOK_NS:
            on_way = unacknowledged(self._sock)
            if on_way != self._on_way:
                self._on_way, self.progress_ns = on_way, now
        return now - self.progress_ns > limit_ns

    @property
    def arrived_total(self) -> int:
        """Returns how many bytes the peer's kernel has received.

        A message has arrived once this count reaches the value that ``queued_total`` had just after
        the message was queued.
        """
        return self._left_total - unacknowledged(self._sock)

    # -- what subclasses implement

    def _step(self) -> bool:
        """Handles one message, or receives some bytes.

        Returns False if it has to wait for the loop.
        """
        raise NotImplementedError

    def _broken(self, error: Exception) -> None:
        """Is called with the error that has ended the connection, such as Closed or
        ProtocolError.
        """
        raise NotImplementedError

    # -- reading

    def _read_on(self) -> None:
        if not self._reading and not self.closed:
            self._reading = True
            self._readers.add_reader(self._fd, self._readable)

    def read_in_batches(self, readers: BatchedReaders) -> None:
        self._stop_reading()
        self._readers = readers
        self._read_on()

    def _read_soon(self) -> None:
        self._again = self._again or self._loop.call_soon(self._readable)

    @staticmethod
    def notice_resets(streams: Iterable[Stream]) -> None:
        """Schedules a read on each connection that was reset.

        uvloop reports a reset only once. If the read callback uses up its time slice on data that
        arrived before the reset, the connection would otherwise never be read again.
        """
        reading = {s._fd: s for s in streams if s._reading and s._readers is s._loop}
        poll = select.poll()
        for fd in reading:
            poll.register(fd, select.POLLHUP)
        for fd, _ in poll.poll(0):
            reading[fd]._read_soon()

    def _stop_reading(self) -> None:
        if self._reading:
            self._reading = False
            self._readers.remove_reader(self._fd)

    def _readable(self) -> None:
        if self._again is not None:
            self._again.cancel()
            self._again = None
        self._slice_bytes = 0
        try:
            more = self._read_slice()
            if self._outgoing and not self._writing:
                self._write()
        except Exception as e:
            raise_if_interrupt(e)
            if not isinstance(e, (Closed, OSError, ProtocolError)):
                # The rest of the stream cannot be parsed, and its resources must be released.
                log.exception("closing a connection after an unexpected error in a message")
            if not self.closed:
                self._broken(e)
            return
        if more and not self.closed:
            self._again = self._loop.call_soon(self._readable)

    def _read_slice(self) -> bool:
        """Reads for one time slice. Returns True if there may be more to read."""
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
        """Queues a message. It leaves when ``_write`` is called."""
        self._outgoing.append(outgoing)
        self._outgoing_bytes += outgoing.size
        self.queued_total += outgoing.size

    def _withdraw(self, outgoing: OutgoingMessage) -> None:
        """Takes back a queued message of which no byte has left."""
        self._outgoing.remove(outgoing)
        self._outgoing_bytes -= outgoing.size
        self.queued_total -= outgoing.size

    def _send_now(self, data: bytes) -> bytes:
        """Tries to send immediately, and returns the unsent bytes, which the caller must queue.

        Socket errors are ignored here, because they recur when the queued bytes are sent.
        """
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
        """Returns as many of the queued buffers as one system call takes."""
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

    # -- closing

    def _stop(self) -> None:
        """Stops receiving and sending, and drops the queued messages."""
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
    """A stream that receives into a buffer, and long payloads straight into their targets."""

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
        """Parses the next message in the buffer, and sets ``_targets`` if a payload remains to be
        received.

        Returns False if more bytes are needed first.
        """
        raise NotImplementedError

    def _finish_payload(self) -> None:
        """Is called when the ``_targets`` are full."""
        raise NotImplementedError

    def _read_on(self) -> None:
        if not (self._reading or self.closed) and self._end > self._start:
            self._read_soon()
        super()._read_on()

    def _step(self) -> bool:
        """Handles one message, or receives some bytes. Returns False if nothing is there now."""
        if self._targets:
            return self._receive_payload()
        if self._start == self._end:
            self._start = self._end = 0
            if len(self._buffer) > BUFFER_BYTES:
                self._buffer = memoryview(bytearray(BUFFER_BYTES))
        elif self._take_message():
            return True
        elif self._end == len(self._buffer):
            self._grow_buffer()
        free = self._buffer[self._end :]
        try:
            got = self._sock.recv_into(free)
        except BlockingIOError:
            return False
        self._note(got)
        self._end += got
        took = self._take_message()
        # A receive that did not fill the buffer has drained the socket, so another would only delay
        # the response.
        return got == len(free) or (took and (bool(self._targets) or self._end > self._start))

    def _grow_buffer(self) -> None:
        rest = bytes(self._buffer[self._start : self._end])
        if len(rest) > len(self._buffer) // 2:
            self._buffer = memoryview(bytearray(2 * len(self._buffer)))
        self._buffer[: len(rest)] = rest
        self._start, self._end = 0, len(rest)

    def _fill_from_buffer(self) -> None:
        """Fills the targets with the payload that was received along with the head."""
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
