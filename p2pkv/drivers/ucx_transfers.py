"""Transfers by UCX, to and from the memory of a node on another host.

The calls of a channel share one engine and a few slots of registered memory. A batch goes round by
round: between its slot and the node by UCX, between the slot and the caller's memory by a copy,
which is short enough for an event loop.
"""

from __future__ import annotations

import logging
import socket
from asyncio import AbstractEventLoop, Future
from contextlib import suppress
from typing import Final

import msgspec

from p2pkv.clock import MILLISECOND_NS, SECOND_NS, monotonic
from p2pkv.config import ClientConfig
from p2pkv.drivers.calls import LATE, Call, Steps
from p2pkv.drivers.transfers import Carrier, Transfers, ask, in_place_of
from p2pkv.errors import ClosedClient, Conflict, P2PKVError, Unreachable
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Answer, Lost, Request
from p2pkv.protocol.wire import Kind, Status
from p2pkv.transport.remote_memory import (
    ROUND_MIN_BYTES,
    RemotePlace,
    RemotePut,
    RemoteValues,
    Round,
    Slot,
    StagingSlots,
    next_round_bytes,
    runs,
)
from p2pkv.transport.shared_memory import SharedPut
from p2pkv.transport.ucx_errors import TransferTimeout
from p2pkv.ucx_transfer import UcxEngine

log = logging.getLogger("p2pkv.client")

SLOT_BYTES: Final = 4 << 20
FAILURES_MAX: Final = 3
NO_UCX_NS: Final = 30 * SECOND_NS
"""After FAILURES_MAX failures in a row, values take TCP for this long, unless UCX is required."""


class Slots:
    """A UCX engine with its slots of registered memory.

    Raises what ``UcxEngine.register`` raises.
    """

    def __init__(self, engine: UcxEngine, count: int, loop: AbstractEventLoop) -> None:
        self.engine = engine
        self.left = count
        """The number of slots that were not lost to a failed transfer."""
        self.sockets: list[socket.socket] = []
        """Connections that stay open while a write may be under way, since closing says that it is
        over.
        """
        self._loop = loop
        self._staging = StagingSlots(count, SLOT_BYTES)
        self.region = engine.register((self._staging.address, self._staging.size, "host"))
        self._free = list(self._staging.slots)
        self._checked_out: dict[Slot, str] = {}
        """The slots that are checked out, each with the node that it is used for."""
        self._wanted: list[tuple[str, Future[Slot | None]]] = []

    def check_out(self, node: str) -> Steps[Slot]:
        """Returns a slot, and waits if none is free. Raises Unreachable if all are lost."""
        slot = self._take(node)
        if slot is None and self.left:
            wanted: Future[Slot | None] = Future(loop=self._loop)
            self._wanted.append((node, wanted))
            yield wanted
            slot = wanted.result()
        if slot is None:
            raise Unreachable("no memory is left for UCX after failures")
        return slot

    def _take(self, node: str) -> Slot | None:
        """Returns a free slot or None. A node that has a slot does not get the last one.

        Otherwise a silent node could hold up all others.
        """
        if not self._free or (len(self._free) == 1 and node in self._checked_out.values()):
            return None
        slot = self._free.pop()
        self._checked_out[slot] = node
        return slot

    def give_back(self, slot: Slot) -> None:
        del self._checked_out[slot]
        if slot.in_use:
            self.left -= 1
        else:
            self._free.append(slot)
        waiting, self._wanted = self._wanted, []
        for node, wanted in waiting:
            if (taken := self._take(node)) or not self.left:
                wanted.set_result(taken)
            else:
                self._wanted.append((node, wanted))

    def close(self) -> None:
        """Frees the memory. Memory that is still in use is freed with its engine."""
        with suppress(Conflict):
            self.region.close()
            self._staging.close()
            for sock in self.sockets:
                sock.close()


class UcxTransfers(Transfers):
    """Transfers to and from one node by UCX. Making it raises ProtocolError or TooLarge."""

    name = "ucx"

    def __init__(self, slots: Slots, node: str, body: wire.Attached, config: ClientConfig) -> None:
        self._slots = slots
        self._optional = config.path != "ucx"
        self._failures = self._suspended_until = 0
        self._round_bytes = ROUND_MIN_BYTES
        """The bytes for each round of the next batch."""
        self._peer = slots.engine.connect(body.address, node)
        try:
            self._remote = self._peer.attach(body.region)
        except BaseException:
            self._peer.close()
            raise
        self.size = self._remote.length
        pull = body.pull if config.ucx_reads == "auto" else config.ucx_reads == "read"
        self._place = RemotePlace(self.size, body.hold_ms * MILLISECOND_NS, pull)

    def steps(self, carrier: Carrier, call: Call) -> Steps[Answer] | None:
        if monotonic() < self._suspended_until:
            return Transfers().steps(carrier, call)
        return super().steps(carrier, call)

    def stop(self) -> None:
        with suppress(ClosedClient):
            self._peer.close()

    def _get(self, carrier: Carrier, call: Call, get: wire.Get) -> Steps[Answer]:
        held_until = monotonic() + self._place.hold_ns
        get = msgspec.structs.replace(get, locate=True, hold=True)
        reply = yield from ask(in_place_of(call.request, carrier, Kind.GET, get))
        if reply.kind != Kind.VALUES or not reply.body.offsets:
            return reply
        values = RemoteValues(self._place, call.request, reply, self._round_bytes)
        slot = yield from self._slots.check_out(self._peer.name)
        try:
            for moves in values.rounds:
                began = monotonic()
                if self._place.pull:
                    lost = yield from self._move(False, slot, moves)
                else:
                    lost = yield from self._have_pushed(slot, values.pushes(moves, slot))
                self._round_bytes = next_round_bytes(
                    self._round_bytes, moves, monotonic() - began, SLOT_BYTES
                )
                if lost is None and monotonic() > held_until:
                    lost = Lost("the values were not held for so long")
                if self._failed(lost) or call.ended:
                    return lost or LATE
                values.land(moves, slot)
            return values.reply()
        finally:
            self._slots.give_back(slot)
            carrier.tell(Kind.RELEASE, wire.Release([values.token]))

    def _have_pushed(self, slot: Slot, push: wire.Push) -> Steps[Lost | None]:
        """Asks the node to write values into the slot. Returns None, or why that failed.

        The slot stays in use unless the node says that it is done, since it may still be writing.
        """
        slot.in_use = True
        reply = yield from ask(Request("", Kind.PUSH, push))
        if reply.kind != Kind.STATUSES or Status.CONFLICT in reply.body.statuses[:1]:
            slot.in_use = False
            raise Unreachable("the node does not know our UCX engine: it is introduced again")
        slot.in_use = any(reply.body.statuses)
        return Lost("the node could not write the values to here") if slot.in_use else None

    def _fill(self, carrier: Carrier, call: Call, made: wire.Allocated) -> Steps[SharedPut | None]:
        put = RemotePut(self._place, call.request, made, self._round_bytes)
        slot = yield from self._slots.check_out(self._peer.name)
        lost = None
        for moves in put.rounds:
            if call.ended or carrier.closed:
                break
            put.load(moves, slot)
            began = monotonic()
            lost = yield from self._move(True, slot, moves)
            self._round_bytes = next_round_bytes(
                self._round_bytes, moves, monotonic() - began, SLOT_BYTES
            )
            if self._failed(lost):
                break
        self._slots.give_back(slot)
        if lost is None:
            return put
        if slot.in_use:  # An ABORT or a hang-up would tell the node that the write is over.
            self._slots.sockets.append(carrier.hold_open())
        else:
            carrier.tell(Kind.ABORT, wire.Abort(put.ids, late=True))
        call.answer(lost)
        return None

    def _move(self, write: bool, slot: Slot, moves: Round) -> Steps[Lost | None]:
        engine, remote = self._slots.engine, self._remote
        here = slot.staging.address + slot.offset
        pieces = [(here + at, remote.key, remote.address + to, n) for at, to, n in runs(moves)]
        try:
            transfer = (engine.write if write else engine.read)(self._peer, pieces)
            yield transfer
            transfer.result()
        except TransferTimeout as e:
            slot.in_use = e.memory_in_use
            return Lost(str(e), deadline=True)
        except P2PKVError as e:
            return Lost(str(e))
        return None

    def _failed(self, lost: Lost | None) -> bool:
        self._failures = 0 if lost is None else self._failures + 1
        if self._failures >= FAILURES_MAX and self._optional:
            log.warning("%s: no UCX for now: it failed %d times", self._peer.name, self._failures)
            self._suspended_until = monotonic() + NO_UCX_NS
        return lost is not None
