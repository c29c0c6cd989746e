"""Routes other nodes' requests to create, compare and repair replicas."""

from __future__ import annotations

from collections.abc import Mapping

from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.responses import Response
from p2pkv.protocol.wire import Kind
from p2pkv.server.replicas.anti_entropy import AntiEntropy
from p2pkv.server.replicas.disk_repair import DiskRepair
from p2pkv.server.replicas.snapshot_receiver import SnapshotReceiver
from p2pkv.server.requests.responses import Frames, Handler
from p2pkv.server.requests.sessions import Session
from p2pkv.types import Member


def handlers(learning: SnapshotReceiver, anti_entropy: AntiEntropy) -> Mapping[Kind, Handler]:
    """Returns the handler of each of these kinds of request."""

    def snapshot(session: Session, body: wire.Snapshot, frames: Frames, now: int) -> Response:
        return Kind.SNAPSHOT_ACK, learning.take(body, session.member, frames, now), ()

    def offer(session: Session, body: wire.Offer, frames: Frames, now: int) -> Response:
        return Kind.STATUSES, learning.take_offer(body, member_of(session), now), ()

    def offer_values(
        session: Session, body: wire.OfferValues, frames: Frames, now: int
    ) -> Response:
        return Kind.STATUSES, learning.take_values_offer(body, member_of(session), now), ()

    def tombstones(
        session: Session, body: wire.TombstonesAtCut, frames: Frames, now: int
    ) -> Response:
        return Kind.STATUSES, learning.take_tombstones(body, member_of(session)), ()

    def compare(session: Session, body: wire.Compare, frames: Frames, now: int) -> Response:
        member_of(session)
        return anti_entropy.on_compare(body)

    def fetch(session: Session, body: wire.Fetch, frames: Frames, now: int) -> Response:
        member_of(session)
        return anti_entropy.on_fetch(body, now)

    def dropped(session: Session, body: wire.DroppedCopies, frames: Frames, now: int) -> Response:
        return anti_entropy.on_dropped(member_of(session), body)

    return {
        Kind.SNAPSHOT: snapshot,
        Kind.OFFER: offer,
        Kind.OFFER_VALUES: offer_values,
        Kind.TOMBSTONES: tombstones,
        Kind.COMPARE: compare,
        Kind.FETCH: fetch,
        Kind.DROPPED: dropped,
    }


def disk_handlers(repair: DiskRepair) -> Mapping[Kind, Handler]:
    def blocks(session: Session, body: wire.Blocks, frames: Frames, now: int) -> Response:
        status = repair.take(body, member_of(session), frames, now)
        return Kind.STATUSES, wire.Statuses(bytes([status])), ()

    return {Kind.BLOCKS: blocks}


def member_of(session: Session) -> Member:
    """Returns the session's member. Raises ProtocolError if the session is a client's."""
    if session.member is None:
        raise ProtocolError("only nodes may send this request")
    return session.member
