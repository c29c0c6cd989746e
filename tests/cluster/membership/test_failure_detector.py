"""Real sockets and real time under the state machine: three nodes' membership in one process."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest
import zmq
from nodeside import A, B, C
from untimed import FOREVER_S

from p2pkv import clock
from p2pkv.cluster.membership.failure_detector import PACKET, FailureDetector
from p2pkv.cluster.membership.members import Alive, Dead, Event, Suspect
from p2pkv.cluster.membership.messages import Digest, MemberStatus
from p2pkv.cluster.membership.swim import Swim
from p2pkv.config import Limits, SwimConfig
from p2pkv.errors import ProtocolError
from p2pkv.testing.waiting import until
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.types import Member

LOCAL = SwimConfig(preset="local")
NO_TIMEOUTS = SwimConfig(probe_interval_s=2 * FOREVER_S, probe_timeout_s=FOREVER_S)


class Party:
    """One node's membership, and what it tells its subscribers."""

    def __init__(
        self, context: zmq.Context[Any], member: Member, config: SwimConfig = LOCAL
    ) -> None:
        self.member = member
        self.events: list[Event] = []
        self.digest = Digest(serial=1, revision=member.boot)
        self.gossip = GossipSocket(
            context,
            Limits(),
            b"cluster",
            {PACKET: lambda frame: self.liveness.take(frame)},
            lambda other: self.liveness.broke(other),
        )
        self.address = f"tcp://127.0.0.1:{self.gossip.bind('127.0.0.1')}"
        swim = Swim(config, member, self.address, random.Random(member.node), clock.monotonic())
        self.liveness = FailureDetector(swim, self.gossip, lambda: self.digest)
        self.unsubscribe = self.liveness.subscribe(self.events.append)
        self.gossip.start()
        self.task = asyncio.create_task(self.liveness.run())

    def meet(self, *others: Party) -> None:
        addresses = {other.member: other.address for other in others}
        self.gossip.connect(addresses)
        self.liveness.register(addresses)

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.wait({self.task})
        self.gossip.close()


@pytest.fixture
async def parties(request: pytest.FixtureRequest) -> AsyncIterator[list[Party]]:
    context: zmq.Context[Any] = zmq.Context()
    parties = [Party(context, member, getattr(request, "param", LOCAL)) for member in (A, B, C)]
    for party in parties:
        party.meet(*(other for other in parties if other is not party))
    yield parties
    for party in parties:
        await party.stop()
    context.term()


async def hear_each_other(parties: list[Party]) -> None:
    """Until each has heard of each other's digest, so that all connections are there."""

    def heard() -> bool:
        entries = [entry for party in parties for entry in party.liveness.entries()]
        return all(entry.digest.revision == 1 for entry in entries)

    await until(heard, "digests of all")


async def test_registered_members_are_alive_and_exchange_digests(
    parties: list[Party],
) -> None:
    await hear_each_other(parties)
    assert parties[0].events[:2] == [Alive(B), Alive(C)]
    # One late answer makes a member a suspect until it has refuted that.
    await until(lambda: parties[0].liveness.status(B) == MemberStatus.ALIVE)


async def test_a_broken_connection_raises_a_suspicion_without_a_probe_timeout() -> None:
    with zmq.Context() as context:
        a, c = Party(context, A, NO_TIMEOUTS), Party(context, C, NO_TIMEOUTS)
        a.meet(c)
        await c.stop()
        try:
            await until(lambda: Suspect(C) in a.events, "the suspicion")
        finally:
            await a.stop()


async def test_a_stopped_member_is_suspected_and_then_declared_dead(parties: list[Party]) -> None:
    await hear_each_other(parties)
    a, b, c = parties
    await c.stop()
    await until(
        lambda: a.liveness.status(C) == b.liveness.status(C) == MemberStatus.DEAD, "its death"
    )
    for party in (a, b):
        of_c = [event for event in party.events if event.member == C]
        assert of_c[0] == Alive(C)
        assert of_c[-2:] == [Suspect(C), Dead(C)]


@pytest.mark.parametrize("parties", [NO_TIMEOUTS], ids=["no timeouts"], indirect=True)
async def test_a_member_that_leaves_gracefully_is_marked_left_and_not_dead(
    parties: list[Party],
) -> None:
    a, b, c = parties
    peers = [peer for party in parties for peer in party.gossip._peers.values()]
    await until(lambda: all(peer.up for peer in peers), "all connections")
    c.liveness.leave()
    await until(
        lambda: a.liveness.status(C) == b.liveness.status(C) == MemberStatus.LEFT, "its leaving"
    )
    assert Dead(C) not in a.events + b.events


async def test_a_member_discovered_through_gossip_is_connected_too(parties: list[Party]) -> None:
    await hear_each_other(parties)
    a, b, _ = parties
    newcomer = Party(a.gossip._context, Member(C.node, type(C.boot)(2)))
    parties.append(newcomer)
    # It announces itself only a few times, and packets without a connection are dropped.
    newcomer.gossip.add(a.member, a.address)
    await until(lambda: newcomer.gossip._peers[a.member].up, "its connection")
    newcomer.meet(a)
    await until(lambda: b.liveness.status(newcomer.member) == MemberStatus.ALIVE, "word of it")
    assert Dead(C) in b.events
    await until(
        lambda: any(
            entry.member == newcomer.member and entry.digest.serial
            for entry in b.liveness.entries()
        ),
        "its own word",
    )


async def test_no_event_is_delivered_after_unsubscribing(parties: list[Party]) -> None:
    await hear_each_other(parties)
    a, b, c = parties
    a.unsubscribe()
    before = list(a.events)
    await c.stop()
    await until(
        lambda: a.liveness.status(C) == b.liveness.status(C) == MemberStatus.DEAD, "its death"
    )
    assert a.events == before


async def test_a_malformed_frame_raises_a_protocol_error(parties: list[Party]) -> None:
    with pytest.raises(ProtocolError):
        parties[0].liveness.take(b"nonsense")
