"""Lets a node that cannot reach etcd get the tenants record from its peers.

Such a node keeps serving write-once values and buckets with a backup, even when it is fenced. So it
must still learn of removed tenants, retired keys and withdrawn trust.

The node polls, so a lost message or a dead peer only causes a delay. A late or repeated response is
harmless, because merging records never undoes a revocation. Tenants cannot send these messages,
since the gossip port accepts only the cluster key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random

import msgspec
from xxhash import xxh3_128_digest

from p2pkv.cluster.membership.failure_detector import FailureDetector
from p2pkv.cluster.membership.messages import MemberStatus
from p2pkv.errors import ProtocolError
from p2pkv.protocol.tenants import Tenants, merged
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.types import Member

TENANTS = b"t"
"""The tag that marks these messages among those of ``datagrams``."""
POLL_S = 1.0
PEERS_PER_POLL = 3


class TenantsQuery(msgspec.Struct, frozen=True, tag="query"):
    """Requests the receiver's record, unless it has this digest."""

    sender: Member
    digest: bytes


class TenantsResponse(msgspec.Struct, frozen=True, tag="response"):
    record: Tenants


_decoder = msgspec.msgpack.Decoder(TenantsQuery | TenantsResponse)


class TenantGossip:
    """``current`` returns this node's record, and ``adopt`` replaces it."""

    def __init__(
        self,
        me: Member,
        gossip: GossipSocket,
        detector: FailureDetector,
        current: Callable[[], Tenants],
        adopt: Callable[[Tenants], None],
    ) -> None:
        self._me = me
        self._gossip = gossip
        self._detector = detector
        self._current = current
        self._adopt = adopt

    async def run(
        self,
        has_etcd: Callable[[], bool],
        pause: Callable[[float], Awaitable[object]],
        chance: Random,
    ) -> None:
        """Polls random live peers while this node has tenants but no etcd, until cancelled."""
        while True:
            await pause(POLL_S)
            if not self._current().present or has_etcd():
                continue
            peers = [
                entry.member
                for entry in self._detector.entries()
                if entry.status < MemberStatus.DEAD and entry.member != self._me
            ]
            for peer in chance.sample(peers, min(PEERS_PER_POLL, len(peers))):
                self._send(peer, TenantsQuery(self._me, _digest(self._current())))

    def take(self, frame: bytes) -> None:
        """Handles a peer's message. Raises ProtocolError if it is malformed."""
        try:
            message = _decoder.decode(frame)
        except (msgspec.MsgspecError, RecursionError) as e:
            raise ProtocolError(f"tenants: {e}") from None
        own = self._current()
        if isinstance(message, TenantsQuery):
            if message.digest != _digest(own):
                self._send(message.sender, TenantsResponse(own))
        # A node without tenants has sent no query, and may have no key to authenticate its peers.
        # Its own record wins a tie, so that diverged peers do not make it alternate.
        elif own.present and (record := merged(message.record, own)) != own:
            self._adopt(record)

    def _send(self, peer: Member, message: TenantsQuery | TenantsResponse) -> None:
        self._gossip.send(peer, TENANTS, msgspec.msgpack.encode(message))


def _digest(record: Tenants) -> bytes:
    return xxh3_128_digest(msgspec.msgpack.encode(record))
