"""Nodes that are killed or paused: what callers are told, and when the buckets start again.

There is one copy of each bucket, so what a killed node held is gone.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
from clusters import SOON_FENCE, SOON_RESET, Cluster
from support import KINDS, RawPeer, client_of, configured
from untimed import FOREVER_S

from p2pkv import BatchError, DeadlineExceeded, Indeterminate, Stalled, Unreachable, ring
from p2pkv.calls.operations.routing import CallContext
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Kind, Status
from p2pkv.testing.waiting import wait_for


@pytest.fixture
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(3, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture
def resetting(etcd: EtcdCluster) -> Iterator[Cluster]:
    """A node's buckets start again, empty, a few seconds after its session has ended."""
    with Cluster(3, etcd=etcd, **SOON_RESET) as cluster:
        yield cluster


@contextmanager
def deadlines_after_three_attempts() -> Iterator[None]:
    """Lets each call reach its deadline in its third pause, however long its attempts take.

    A short timeout might end during an attempt, and the error would then only say that it was late.
    """
    backoff = CallContext.backoff

    def pause(context: CallContext) -> Any:
        if context.attempt >= 2:
            context.deadline = context.clock()
        return backoff(context)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CallContext, "backoff", pause)
        yield


@pytest.mark.timed
def test_after_a_sigkill_its_keys_are_unreachable_and_others_unaffected(cluster: Cluster) -> None:
    theirs, others = cluster.key_of("n1"), [cluster.key_of("n0"), cluster.key_of("n2")]
    with client_of("Client", cluster) as kv, client_of("AsyncClient", cluster) as too:
        kv.batch_put(dict.fromkeys([theirs, *others], b"1"))
        too.batch_get([theirs, *others])
        cluster["n1"].kill()
        for client in (kv, too):
            with deadlines_after_three_attempts():
                with pytest.raises(Unreachable, match="could not be reached"):
                    client.get(theirs)
                with pytest.raises(Unreachable):
                    client.put(theirs, b"2")
                with pytest.raises(Unreachable):
                    client.match_prefix([others[0], theirs])
                with pytest.raises(Unreachable):
                    list(client.scan(theirs[:2]))
                with pytest.raises(BatchError) as error:
                    client.batch_get([others[0], theirs, others[1]])
            assert error.value.results[::2] == [b"1", b"1"]
            assert isinstance(error.value.results[1], Unreachable)
            assert not error.value.indeterminate
            assert client.batch_get(others) == [b"1", b"1"]
            assert len(client.stats()) == 2


@pytest.mark.timed
def test_calls_to_a_dead_node_succeed_after_its_buckets_are_reset(
    resetting: Cluster,
) -> None:
    cluster = resetting
    theirs = [cluster.key_of("n1", i) for i in range(3)]
    others = [cluster.key_of("n0"), cluster.key_of("n2")]
    with (
        client_of("Client", cluster) as kv,
        client_of("AsyncClient", cluster) as too,
        ThreadPoolExecutor() as pool,
    ):
        for client in kv, too:
            client.batch_put(dict.fromkeys([*theirs, *others], b"1"))
        began = time.monotonic()
        cluster["n1"].kill()
        cluster["n1"].expire()
        puts = [
            pool.submit(client.put, key, b"2", if_absent=True)
            for client, key in zip((kv, too), theirs[1:], strict=True)
        ]
        assert kv.get(theirs[0], timeout=FOREVER_S) is None
        assert time.monotonic() - began >= SOON_RESET["reset_after_s"]
        assert all(put.result() for put in puts)
        assert kv.put(theirs[0], b"3")
        assert too.batch_get([*theirs, *others]) == [b"3", b"2", b"2", b"1", b"1"]
        cluster.wait_settled(["n0", "n2"])


def test_a_killed_node_restarts_empty_without_waiting_for_the_reset_timeout(
    cluster: Cluster,
) -> None:
    """Its newer boot is the proof that the old memory is gone: no need to wait for the reset."""
    theirs, other = cluster.key_of("n1"), cluster.key_of("n0")
    with cluster.client(timeout=20.0) as kv:
        kv.batch_put({theirs: b"1", other: b"1"})
        cluster["n1"].kill()
        cluster["n1"].start()
        assert kv.get(theirs) is None
        assert kv.put(theirs, b"2") == 1
        view = cluster.wait_settled()
        assert kv.batch_get([theirs, other]) == [b"2", b"1"]
        assert sorted(kv.stats()) == ["n0@1", "n1@2", "n2@1"]
        assert {v.record.generation for v in view.buckets.values()} == {1, 2}


@pytest.mark.long
def test_a_node_killed_during_rebalancing_does_not_lose_the_buckets_already_moved(
    etcd: EtcdCluster,
) -> None:
    with (
        Cluster(1, etcd=etcd, move_bytes_per_s=1 << 20) as cluster,
        cluster.client(timeout=25.0) as kv,
    ):
        values = {f"k{i}": b"%d" % i * 2000 for i in range(2000)}
        kv.batch_put(values)
        cluster.add_node(wait=False)
        cluster.wait(lambda: cluster.owned("n1") >= 8, "some buckets have moved")
        cluster["n0"].kill()
        moved = {b for b, v in cluster.view().buckets.items() if v.record.primary.node == "n1"}
        cluster["n0"].start()
        found = kv.batch_get(list(values))
        assert all(f in (None, v) for f, v in zip(found, values.values(), strict=True))
        kept = sum(f is not None for f in found)
        assert kept >= 2000 * len(moved) // 64 // 2
        assert all(kv.batch_put(values))
        cluster.wait_settled()
        assert kv.batch_get(list(values)) == list(values.values())


@pytest.mark.timed
@pytest.mark.slow
def test_killing_the_target_of_a_move_loses_only_the_buckets_that_it_took_over(
    etcd: EtcdCluster,
) -> None:
    with (
        Cluster(2, etcd=etcd, move_bytes_per_s=1 << 20, **SOON_RESET) as cluster,
        cluster.client(timeout=25.0) as kv,
    ):
        values = {f"k{i}": b"%d" % i * 2000 for i in range(2000)}
        kv.batch_put(values)
        cluster.add_node("target", wait=False)
        cluster.wait(lambda: cluster.owned("target"), "the first of its buckets have moved")
        cluster["target"].pause()  # so that no more buckets arrive while we look
        gone = {b for b, v in cluster.view().buckets.items() if v.record.primary.node == "target"}
        cluster["target"].kill()
        cluster["target"].expire()
        view = cluster.wait_settled(["n0", "n1"])
        reset = {b for b, v in view.buckets.items() if v.record.generation > 1}
        assert len(reset) <= len(gone) + 4
        found = kv.batch_get(list(values))
        lost = {
            ring.bucket_of(k.encode(), 64) for k, f in zip(values, found, strict=True) if f is None
        }
        assert lost <= reset
        assert all(f in (None, v) for f, v in zip(found, values.values(), strict=True))


# -- paused


LATE = (DeadlineExceeded, Unreachable)
# By TCP: the index of a paused node would answer for a while.
"""The second when the last attempt, on a new connection, did not get as far as to be answered."""


@pytest.mark.long_unless("Client")
@pytest.mark.timed
@pytest.mark.parametrize("kind", KINDS)
def test_without_a_response_a_write_is_indeterminate_and_a_read_times_out(
    cluster: Cluster, kind: str
) -> None:
    theirs, other = cluster.key_of("n1"), cluster.key_of("n0")
    with ExitStack() as stack:
        kv, second, third, new = [
            stack.enter_context(client_of(kind, cluster, path="tcp", timeout_s=FOREVER_S))
            for _ in range(4)
        ]
        for connected in [kv, second, third] * 2:  # the second call has a data connection
            connected.batch_put({theirs: b"1", other: b"1"})
        new.get(other)
        cluster["n1"].pause()
        # The writes wait together, so that each has ample time to connect, send and hear from n0.
        pool, timeout = stack.enter_context(ThreadPoolExecutor(3)), 1.5
        unsent = pool.submit(new.put, theirs, b"never sent", timeout=timeout)
        delete = pool.submit(second.delete, theirs, timeout=timeout)
        both = pool.submit(third.batch_put, {other: b"2", theirs: b"2"}, timeout=timeout)
        began = time.monotonic()
        with pytest.raises(Indeterminate) as error:
            kv.put(theirs, b"2", timeout=timeout)
        assert error.value.may_have_taken_effect
        assert time.monotonic() - began > 0.9 * timeout
        with pytest.raises(LATE):
            kv.get(theirs, timeout=0.3)
        with pytest.raises(Unreachable, match="listener is unresponsive"):
            unsent.result()
        with pytest.raises(Indeterminate):
            delete.result()
        with pytest.raises(BatchError) as batch:
            both.result()
        assert batch.value.indeterminate
        assert batch.value.results[0] == 1
        assert isinstance(batch.value.results[1], Indeterminate)
        cluster["n1"].resume()
        for writer in second, third, kv:
            assert writer.put(theirs, b"3") == 1
        assert kv.get(theirs) == b"3"


@pytest.mark.long_unless("Client")
@pytest.mark.parametrize("kind", KINDS)
def test_a_briefly_paused_node_keeps_its_values_and_membership(cluster: Cluster, kind: str) -> None:
    key = cluster.key_of("n1")
    with client_of(kind, cluster, path="tcp") as kv:
        kv.put(key, b"1")
        cluster["n1"].pause()
        with pytest.raises(LATE):
            kv.get(key, timeout=0.5)
        cluster["n1"].resume()
        assert kv.get(key) == b"1"
        assert kv.stats().keys() == {"n0@1", "n1@1", "n2@1"}


@pytest.mark.long
@pytest.mark.timed
def test_callers_of_a_paused_node_find_the_next_owner_of_its_buckets(resetting: Cluster) -> None:
    """One whose calls are short, and one that waits in a single call."""
    cluster = resetting
    key = cluster.key_of("n1")
    with (
        client_of("Client", cluster, path="tcp") as kv,
        client_of("AsyncClient", cluster, path="tcp") as too,
    ):
        kv.put(key, b"1")
        too.put(key, b"2")
        cluster["n1"].pause()
        cluster["n1"].expire()
        with ThreadPoolExecutor(1) as pool:
            long = pool.submit(too.get, key, timeout=40.0)
            cluster.wait(lambda: kv.get(key, timeout=0.5) is None, "the bucket starts again")
            assert long.result() is None
        assert kv.put(key, b"3") == 1
        assert too.get(key) == b"3"


@pytest.mark.timed
def test_a_node_that_resumes_after_its_buckets_were_reset_serves_nothing_stale(
    resetting: Cluster,
) -> None:
    """Also not to requests that lay in its sockets all the time."""
    cluster = resetting
    key = cluster.key_of("n1")
    endpoint = cluster.endpoint("n1")
    get = wire.Get([key.encode()])
    with cluster.client() as kv, RawPeer(endpoint, cluster.name) as peer:
        kv.put(key, b"old")
        head = peer.ask(Kind.GET, get)
        assert head.body.sizes == [3]
        cluster["n1"].pause()
        cluster["n1"].expire()
        for request in range(2, 7):
            peer.send(wire.encode(Kind.GET, request, 0, get))
        peer.send(
            wire.encode(Kind.PUT, 7, 0, wire.Put([key.encode()], [5], wire.PutOptions())), b"stale"
        )
        cluster.wait(lambda: kv.get(key, timeout=1.0) is None, "the bucket starts again")
        assert kv.put(key, b"new") == 1
        cluster["n1"].resume()
        answers = [peer.receive()[0] for _ in range(6)]
        assert [a.request for a in answers] == [2, 3, 4, 5, 6, 7]
        statuses = {a.body.statuses[0] for a in answers if a.kind != Kind.ERROR}
        assert statuses <= {Status.STALLED, Status.NOT_PRIMARY}

        def has_its_part_again() -> bool:
            assert kv.get(key) == b"new"
            with RawPeer(endpoint, cluster.name) as again:
                body: Any = again.ask(Kind.GET, get).body
            if not body.statuses:
                assert (body.sizes, kv.get(key)) == ([3], b"new")
            return cluster.owned("n1") >= 17

        wait_for(has_its_part_again, "n1 has its part again")
        cluster.wait_settled()
        assert kv.get(key) == b"new"


@pytest.mark.timed
def test_a_node_alone_without_etcd_fences_itself() -> None:
    """With etcd_loss = fence; a call gets the reason."""
    with Cluster(1, etcd_loss="fence", **SOON_FENCE) as cluster, cluster.client() as kv:
        kv.put("a", b"1")
        seeds = cluster.endpoint("n0")
        config = cluster.client_config(etcd=None, seeds=seeds)
        cluster.etcd.members[0].pause()
        with configured("Client", config) as seeded:
            wait_for(
                lambda: next(iter(seeded.stats().values())).labels["serving"] == "false",
                "it is fenced",
            )
            with deadlines_after_three_attempts():
                with pytest.raises(Stalled, match="stalled"):
                    seeded.get("a")
                with pytest.raises(Stalled):
                    seeded.put("a", b"2")
                with pytest.raises(Stalled):
                    list(seeded.scan())
            cluster.etcd.members[0].resume()
            assert seeded.get("a") == b"1"
