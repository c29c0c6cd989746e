"""Operations whose values lie in the memory of their sender, on the same host."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import msgspec
import pytest
from nodeside import MIB, A, B
from replicating import Cluster, Node, keys_in

from p2pkv.protocol import wire
from p2pkv.protocol.responses import Deferred, Response
from p2pkv.protocol.wire import Kind


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with ExitStack() as stack, Cluster(stack, arena_bytes=64 * MIB) as cluster:
        cluster.start(A, B)
        yield cluster


def put(node: Node, *keys: bytes, size: int) -> Any:
    """Each value has its own bytes."""
    values = [key.ljust(size, b".") for key in keys]
    body = wire.Put(list(keys), [size] * len(keys), wire.PLAIN)
    return node.ask(Kind.PUT, body, values)


def send(cluster: Cluster, body: wire.Replicate) -> Response | Deferred:
    return cluster[B].ask(Kind.REPLICATE, body, (), cluster[B].session(b"from a", A))


def located(cluster: Cluster) -> wire.Replicate:
    (batch,) = cluster[A].batches(located=True)
    return batch.body


def acknowledge(cluster: Cluster, response: Response | Deferred | None) -> None:
    if isinstance(response, Deferred):
        response = response.response
    assert response is not None
    assert response[0] == Kind.REPLICATED
    cluster[A].replicas.take_prepare_acks(B, response[1].acks, cluster.now)


def test_values_are_taken_from_the_senders_memory(cluster: Cluster) -> None:
    keys = keys_in(0, 3)
    writing = put(cluster[A], *keys, size=9000)
    acknowledge(cluster, send(cluster, located(cluster)))
    assert writing.response[1].copies == bytes([2] * 3)
    cluster.settle()
    assert cluster[B].content() == cluster[A].content()
    assert set(cluster[B].content()) == set(keys)


@pytest.mark.parametrize("wrong", ["version", "place", "header", "proof"])
def test_a_batch_with_a_stale_or_invalid_location_is_rejected_entirely(
    cluster: Cluster, wrong: str
) -> None:
    put(cluster[A], *keys_in(0, 2), size=9000)
    body = located(cluster)
    assert body.source is not None
    changes: dict[str, Any] = {
        "version": {"versions": [body.versions[0], body.versions[1] + 1]},
        "place": {"offsets": [body.offsets[0], 64 * MIB - 64]},
        "header": {"offsets": [body.offsets[0], 8]},
        "proof": {"source": (*body.source[:2], b"x" * 16)},
    }
    before = cluster[B].store.stats().used_bytes
    response = send(cluster, msgspec.structs.replace(body, **changes[wrong]))
    assert not isinstance(response, Deferred)
    assert response[0] == Kind.ERROR
    assert cluster[B].store.stats().used_bytes == before
    assert not cluster[B].keys()
    acknowledge(cluster, send(cluster, body))


def test_a_value_with_neither_payload_nor_location_is_rejected(cluster: Cluster) -> None:
    put(cluster[A], *keys_in(0, 2), size=9000)
    body = located(cluster)
    response = send(cluster, msgspec.structs.replace(body, offsets=[body.offsets[0], 0]))
    assert not isinstance(response, Deferred)
    assert response[0] == Kind.ERROR
    acknowledge(cluster, send(cluster, body))


def test_a_growing_backup_whose_pages_were_used_up_takes_more(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = cluster[B].store

    def take_for_a_thread(_: int) -> None:
        monkeypatch.undo()
        size = store.stats().large_hole_bytes - 1000
        with monkeypatch.context() as patch:
            patch.setattr(store, "take_pages", lambda _: None)
            store.allocate_batch([0], [b"of a thread"], [size], 1)

    monkeypatch.setattr(store, "take_pages", take_for_a_thread)
    writing = cluster[A].put(*keys_in(0, 1), value=bytes(9000))
    cluster.replicate()
    assert (writing.copies, store.stats().allocated) == ([2], 2)
