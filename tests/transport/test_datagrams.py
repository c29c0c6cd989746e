from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest
import zmq
from nodeside import B, C

from p2pkv.config import Limits
from p2pkv.errors import ConfigError, ProtocolError
from p2pkv.testing.waiting import until
from p2pkv.transport import batched_readers, datagrams, zmtp
from p2pkv.transport.datagrams import GossipSocket
from p2pkv.types import Member

KIND = b"k"


class Party:
    """A node's gossip, what it heard, and whose connections broke."""

    def __init__(self, context: zmq.Context[Any], token: bytes = b"cluster") -> None:
        self.heard: list[bytes] = []
        self.broken: list[Member] = []
        self.gossip = GossipSocket(
            context, Limits(), token, {KIND: self._take}, self.broken.append, may_batch=True
        )
        self.endpoint = f"tcp://127.0.0.1:{self.gossip.bind('127.0.0.1')}"
        self.gossip.start()

    def send_to_both(self, body: bytes) -> None:
        for member in B, C:
            self.gossip.send(member, KIND, body)

    def _take(self, body: bytes) -> None:
        if body == b"nonsense":
            raise ProtocolError("nonsense")
        self.heard.append(body)


@pytest.fixture
def context() -> Iterator[zmq.Context[Any]]:
    context: zmq.Context[Any] = zmq.Context()
    yield context
    context.term()


@pytest.fixture
async def parties(context: zmq.Context[Any]) -> Any:
    made = [Party(context) for _ in range(3)]
    yield made
    for party in made:
        party.gossip.close()


async def heard_by(receiver: Party, sender: Party, body: bytes) -> None:
    """Repeated until one arrives: those before the connection are dropped."""

    def heard() -> bool:
        if body not in receiver.heard:
            sender.send_to_both(body)
        return body in receiver.heard

    await until(heard, "no message came")


async def test_messages_reach_all_peers(parties: list[Party]) -> None:
    a, b, c = parties
    a.gossip.connect({B: b.endpoint, C: c.endpoint})
    await heard_by(b, a, b"1")
    await heard_by(c, a, b"1")
    assert not a.heard


async def test_a_message_to_one_reaches_no_other(parties: list[Party]) -> None:
    a, b, c = parties
    a.gossip.connect({B: b.endpoint, C: c.endpoint})
    await heard_by(b, a, b"all")
    await heard_by(c, a, b"all")
    a.gossip.send(B, KIND, b"one")
    a.gossip.send(C, KIND, b"other")
    await until(lambda: b"one" in b.heard and b"other" in c.heard, "both")
    assert b"other" not in b.heard
    assert b"one" not in c.heard


async def test_connect_replaces_the_set_of_peers(parties: list[Party]) -> None:
    a, b, c = parties
    a.gossip.connect({B: b.endpoint})
    await heard_by(b, a, b"1")
    a.gossip.connect({C: c.endpoint})
    await heard_by(c, a, b"2")
    assert b"2" not in b.heard
    # The same peer at another address: its next life.
    a.gossip.connect({C: b.endpoint})
    await heard_by(b, a, b"3")
    assert b"3" not in c.heard
    a.gossip.connect({})
    a.gossip.send(C, KIND, b"4")
    assert a.gossip.dropped >= 1


@pytest.mark.parametrize("address", ["nonsense", "tcp://", "inproc://here", "tcp://127.0.0.1:x"])
async def test_an_invalid_address_is_skipped(parties: list[Party], address: str) -> None:
    a, b, _ = parties
    a.gossip.connect({C: address, B: b.endpoint})
    await heard_by(b, a, b"1")


async def test_malformed_and_foreign_messages_are_rejected_and_counted(
    context: zmq.Context[Any], parties: list[Party]
) -> None:
    _, b, _ = parties
    stranger = Party(context, b"another cluster")
    stranger.gossip.connect({B: b.endpoint})
    raw: zmq.Socket[bytes] = context.socket(zmq.PUSH)
    raw.setsockopt(zmq.LINGER, 0)
    raw.connect(b.endpoint)
    bad = [
        [b"cluster"],
        [b"cluster", KIND],
        [b"cluster", KIND, b"1", b""],
        [b"", KIND, b"1"],
        [b"cluster", b"other", b"1"],
        [b"cluster", KIND, b"nonsense"],
    ]
    for frames in bad:
        raw.send_multipart(frames)
    await until(lambda: b.gossip.refused == len(bad), "all refusals")

    def refused() -> bool:
        stranger.gossip.send(B, KIND, b"1")
        return b.gossip.refused > len(bad)

    await until(refused, "the stranger is refused")
    assert b.heard == []
    raw.send_multipart([b"cluster", KIND, b"1"])
    await until(lambda: b.heard, "a right one after the wrong ones")
    raw.close(0)
    stranger.gossip.close()


async def test_batched_readers_receive_messages_and_detect_disconnects(
    parties: list[Party], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmtp, "UNBATCHED_MAX", 0)
    a, b, c = parties
    for sender, body in (a, b"1"), (c, b"2"), (a, bytes(500_000)):
        sender.gossip.connect({B: b.endpoint})
        await heard_by(b, sender, body)
        sender.gossip.connect({})
        await until(lambda: not len(b.gossip._inbox), "the connection is closed")
        await asyncio.sleep(2 * batched_readers.PAUSE_S)


async def test_only_the_peers_of_a_large_cluster_wait_for_the_next_batch(
    parties: list[Party], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmtp, "UNBATCHED_MAX", 1)
    monkeypatch.setattr(batched_readers, "PAUSE_S", 3600)
    a, b, c = parties
    for sender, body in (a, b"a"), (c, b"c"):
        sender.gossip.connect({B: b.endpoint})
        await heard_by(b, sender, body)
    c.gossip.send(B, KIND, b"waits")
    for body in b"1", b"2":
        await heard_by(b, a, body)
    assert b"waits" not in b.heard


async def test_following_the_keys_skips_unchanged_peers(parties: list[Party]) -> None:
    a, b, _ = parties
    a.gossip.connect({B: b.endpoint})
    a.gossip.follow_keys()
    with patch.object(a.gossip, "_complete") as looks:
        a.gossip.follow_keys()
    assert not looks.called


async def test_a_burst_larger_than_one_read_arrives_completely_and_in_order(
    context: zmq.Context[Any], parties: list[Party]
) -> None:
    _, b, _ = parties
    raw: zmq.Socket[bytes] = context.socket(zmq.PUSH)
    raw.setsockopt(zmq.LINGER, 0)
    raw.connect(b.endpoint)
    bodies = [b"%d" % i for i in range(300)]
    for body in bodies:
        raw.send_multipart([b"cluster", KIND, body])
    await until(lambda: len(b.heard) == 300, "all messages")
    assert b.heard == bodies
    raw.close(0)


async def test_messages_to_a_stalled_peer_are_dropped_without_blocking_others(
    context: zmq.Context[Any], parties: list[Party]
) -> None:
    a, b, _ = parties
    asleep: zmq.Socket[bytes] = context.socket(zmq.PULL)
    asleep.setsockopt(zmq.RCVHWM, 1)
    port = asleep.bind_to_random_port("tcp://127.0.0.1")
    a.gossip.connect({C: f"tcp://127.0.0.1:{port}", B: b.endpoint})
    await heard_by(b, a, b"1")
    await until(lambda: asleep.poll(0) or a.gossip.send(C, KIND, b"1"), "its connection")
    for i in range(2, 5_000):  # a send that waited for the sleeper would never end
        a.send_to_both(b"%d" % i)
        if i % 50 == 0:
            await asyncio.sleep(0)
    await heard_by(b, a, b"last")
    assert a.gossip.dropped > 0
    asleep.close(0)


async def test_a_broken_connection_is_reported_once_without_further_sends(
    context: zmq.Context[Any], parties: list[Party]
) -> None:
    a, b, c = parties
    a.gossip.connect({B: b.endpoint, C: c.endpoint})
    await heard_by(b, a, b"1")
    assert a.broken == []
    b.gossip.close()
    await until(lambda: a.broken, "word of the breach, though nothing more is sent")
    refusals = 4 * 0.05
    await asyncio.sleep(refusals)
    assert a.broken == [B], "what is refused again is not told again"
    again: zmq.Socket[bytes] = context.socket(zmq.PULL)
    again.bind(b.endpoint)
    await until(lambda: again.poll(0) or a.gossip.send(B, KIND, b"2"), "another connection")
    again.close(0)
    await until(lambda: a.broken == [B, B], "word of the next breach")


async def test_a_refused_first_connection_is_reported(parties: list[Party]) -> None:
    a, b, c = parties
    b.gossip.close()
    a.gossip.connect({B: b.endpoint, C: c.endpoint})
    await heard_by(c, a, b"1")
    await until(lambda: a.broken == [B], "word of the refusal")


async def test_a_removed_peer_is_not_reported_as_broken(parties: list[Party]) -> None:
    a, b, c = parties
    a.gossip.connect({B: b.endpoint, C: c.endpoint})
    await heard_by(b, a, b"1")
    a.gossip.connect({C: c.endpoint})
    b.gossip.close()
    await heard_by(c, a, b"2")
    assert a.broken == []


async def test_messages_queued_before_close_are_delivered(
    parties: list[Party], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(datagrams, "LEAVE_MS", 60_000)
    a, b, _ = parties
    a.gossip.connect({B: b.endpoint})
    await heard_by(b, a, b"1")
    a.gossip.send(B, KIND, b"good-bye")
    a.gossip.close()
    await until(lambda: b"good-bye" in b.heard, "the last word")


async def test_binding_a_non_local_address_is_a_configuration_error(
    context: zmq.Context[Any],
) -> None:
    party = GossipSocket(context, Limits(), b"x", {}, lambda _: None)
    with pytest.raises(ConfigError, match=r"cannot listen on 203\.0\.113\.1"):
        party.bind("203.0.113.1")
    party.close()


def test_send_queues_hold_at_most_64_messages() -> None:
    assert datagrams.QUEUE_MAX <= 64
