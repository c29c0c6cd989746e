"""Requests over TCP that the threads of real nodes answer, also in trouble."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import zmq
from clusters import SOON_RESET, Cluster, ReusableCluster
from dataside import Wire
from support import embedded_node

from p2pkv import BatchError, Client, P2PKVError, Unreachable, clock
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol import versions, wire
from p2pkv.protocol.wire import Kind, Status
from p2pkv.testing.waiting import wait_for
from p2pkv.transport import stream


@pytest.fixture(scope="module")
def reusable(etcd: EtcdCluster) -> Iterator[ReusableCluster]:
    with ReusableCluster(3, etcd=etcd) as reusable:
        yield reusable


@pytest.fixture
def cluster(reusable: ReusableCluster) -> Cluster:
    return reusable.emptied()


@pytest.fixture
def kv(cluster: Cluster) -> Iterator[Client]:
    with cluster.client(path="tcp") as kv:
        yield kv


def total(kv: Client, name: str) -> float:
    return sum(stats.figures.get(name, 0) for stats in kv.stats().values())


def settled(kv: Client, keys: Iterable[str]) -> dict[str, float]:
    """The figures, once the nodes let others read all of these keys."""

    def all_there() -> bool:
        before = total(kv, "read_asks_total")
        kv.batch_get(keys)
        return total(kv, "read_asks_total") == before

    wait_for(all_there, "all is published and may be read")
    names = (
        "read_values_total",
        "read_flags_total",
        "read_asks_total",
        "requests_get_total",
        "requests_exists_total",
        "requests_match_total",
        "read_requests_total",
        "read_value_bytes_total",
    )
    return {name: total(kv, name) for name in names}


def test_hits_do_not_reach_the_nodes_event_loops(cluster: Cluster, kv: Client) -> None:
    values = {f"k{i}": bytes([i]) * 5000 for i in range(60)}
    kv.batch_put(values)
    before = settled(kv, values)
    assert kv.batch_get(values) == list(values.values())
    targets = [bytearray(6000) for _ in values]
    assert kv.batch_get_into(values, targets) == [5000] * 60
    assert [bytes(t[:5000]) for t in targets] == list(values.values())
    assert kv.get("k7") == values["k7"]
    assert kv.batch_exists(values) == [True] * 60
    assert kv.match_prefix(list(values)) == 60
    after = {name: total(kv, name) for name in before}
    assert after["read_values_total"] - before["read_values_total"] == 121
    assert after["read_flags_total"] - before["read_flags_total"] == 120
    assert after["read_asks_total"] == before["read_asks_total"]


def test_misses_do_not_reach_the_nodes_event_loops(cluster: Cluster, kv: Client) -> None:
    values = {f"k{i}": b"%d" % i for i in range(60)}
    kv.batch_put(values)
    before = settled(kv, values) | {n: total(kv, n) for n in ("misses_total", "read_misses_total")}
    names = [name for i in range(60) for name in (f"k{i}", f"none{i}")]
    assert kv.batch_exists(names) == [True, False] * 60
    assert kv.batch_get(names)[1::2] == [None] * 60
    assert kv.batch_get_into(["none1"], [bytearray(8)]) == [None]
    assert kv.get("none1") is None
    assert kv.match_prefix([*values, "none1", "k1"]) == 60
    after = {name: total(kv, name) for name in before}
    assert after["read_asks_total"] == before["read_asks_total"]
    assert after["misses_total"] - before["misses_total"] == 62
    assert after["read_misses_total"] - before["read_misses_total"] == 60 + 62 + 1


def test_long_keys_and_empty_values_are_read_among_misses(kv: Client) -> None:
    kv.batch_put({f"k{i}": b"%d" % i for i in range(0, 40, 2)})
    long = "long/" + "x" * 500
    kv.put(long, b"long")
    kv.put("empty", b"")
    names = [*(f"k{i}" for i in range(40)), long, "empty"]
    expected = [*(b"%d" % i if i % 2 == 0 else None for i in range(40)), b"long", b""]
    assert kv.batch_get(names) == expected
    assert kv.batch_exists(names) == [value is not None for value in expected]
    targets = [bytearray(8) for _ in names]
    assert kv.batch_get_into(names, targets) == [v if v is None else len(v) for v in expected]
    assert kv.match_prefix(["k0", "k2", "k4", "k5", "k6"]) == 3
    assert kv.match_prefix(["k1", "k2"]) == 0
    assert kv.get(long) == b"long"
    assert kv.get("k1") is None
    assert kv.get("empty") == b""


def test_a_read_sees_all_earlier_acknowledged_writes(cluster: Cluster, kv: Client) -> None:
    with cluster.client() as other:
        for i in range(200):
            other.put("k", b"%d" % i)
            assert kv.get("k") == b"%d" % i
        other.delete("k")
        assert kv.get("k") is None


def test_a_buffer_that_is_too_small_fails_only_its_key(kv: Client) -> None:
    kv.batch_put({"a": b"12345", "b": b"678"})
    small, right = bytearray(2), bytearray(3)
    with pytest.raises(BatchError) as error:
        kv.batch_get_into(["a", "b"], [small, right])
    assert error.value.results[1] == 3
    assert bytes(right) == b"678"
    assert bytes(small) == bytes(2)


def test_concurrent_reader_threads_get_their_own_values(kv: Client) -> None:
    values = {f"k{i}": bytes([i % 251]) * (i * 331 % 40_000) for i in range(200)}
    kv.batch_put(values)
    before = settled(kv, values)
    names, failures = list(values), []

    def work(first: int) -> None:
        try:
            for i in range(30):
                part = names[(first * 7 + i) % 150 :][:50]
                assert kv.batch_get(part) == [values[k] for k in part]
                assert kv.get(part[0]) == values[part[0]]
        except BaseException as e:
            failures.append(e)

    threads = [threading.Thread(target=work, args=(n,)) for n in range(32)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures
    first = 32 * 3  # each thread's first request to a node, which begins its session
    assert total(kv, "read_asks_total") - before["read_asks_total"] <= first


def test_reads_alone_keep_a_session_alive(etcd: EtcdCluster) -> None:
    async def sessions_left(silent_since_ns: int) -> int:
        node._sessions.reap(silent_since_ns + clock.seconds(node.config.session_ttl_s))
        return len(node._sessions)

    with (
        Cluster(0, etcd=etcd) as cluster,
        embedded_node(cluster, "n") as (node, loop),
        cluster.client(path="tcp") as kv,
    ):
        kv.put("k", b"1")
        before, began_ns = settled(kv, ["k"]), clock.monotonic()
        assert kv.get("k") == b"1"
        assert loop.run(sessions_left(began_ns)) == 1
        assert total(kv, "read_values_total") > before["read_values_total"]
        assert loop.run(sessions_left(clock.monotonic())) == 0


def test_a_node_without_read_threads_serves_gets_from_its_event_loop(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd, read_threads=0) as cluster, cluster.client(path="tcp") as kv:
        kv.put("k", b"1")
        assert kv.get("k") == b"1"
        assert total(kv, "requests_get_total") == 1


def test_a_node_ends_while_read_connections_are_open(cluster: Cluster, kv: Client) -> None:
    theirs = cluster.key_of("n1")
    kv.put(theirs, b"1")
    assert kv.get(theirs) == b"1"
    assert cluster["n1"].terminate() == 0
    wait_for(lambda: kv.get(theirs) == b"1", "its next owner answers")


def test_a_node_that_is_killed_in_the_middle_of_a_batch_is_unreachable(
    cluster: Cluster, kv: Client
) -> None:
    names = [cluster.key_of("n1", i) for i in range(16)]
    value = bytes(range(256)) * 4096
    kv.batch_put(dict.fromkeys(names, value))
    threading.Timer(0.2, cluster["n1"].kill).start()
    while not (failed := failures(kv, names, value)):
        pass
    assert failed == {Unreachable}


def failures(kv: Client, names: list[str], value: bytes) -> set[type]:
    """The errors of one batch. What came is right, also where something failed."""
    results: Sequence[Any]
    try:
        results = kv.batch_get(names, timeout=2.0)
    except BatchError as e:
        results = e.results
    assert all(result == value for result in results if not isinstance(result, P2PKVError))
    return {type(result) for result in results if isinstance(result, P2PKVError)}


@pytest.mark.timed
def test_native_threads_refuse_queued_requests_after_a_pause_that_outlasts_a_reset(
    etcd: EtcdCluster,
) -> None:
    """Its buckets may have been started anew elsewhere: what it published is worth nothing now."""
    with Cluster(3, etcd=etcd, **SOON_RESET) as cluster, cluster.client(path="tcp") as kv:
        theirs = cluster.key_of("n1")
        kv.put(theirs, b"old")
        assert kv.get(theirs) == b"old"
        with closing(data_connection(cluster, kv, "n1")) as sock:
            link = Wire(sock)
            link.send(Kind.GET, 1, wire.Get([theirs.encode()]))
            assert link.receive()[1] == b"old"
            cluster["n1"].pause()
            wait_for(lambda: stopped(cluster["n1"].pid), "all threads stand still")
            link.send(Kind.GET, 2, wire.Get([theirs.encode()]))  # they wait in the node's socket
            link.send(Kind.PUT, 3, wire.Put([theirs.encode()], [4], wire.PLAIN), b"lost")
            cluster["n1"].expire()
            wait_for(lambda: put_elsewhere(kv, theirs), "its buckets start anew")
            cluster["n1"].resume()
            for _ in range(2):
                assert link.receive()[0].body.statuses[0] in (Status.STALLED, Status.NOT_PRIMARY)
        assert kv.get(theirs) == b"new"


def data_connection(cluster: Cluster, kv: Client, node: str) -> socket.socket:
    """Of a session of the test's own."""
    (stats,) = [each for each in kv.stats().values() if each.member.node == node]
    session = b"C" * 16
    with zmq.Context() as context, context.socket(zmq.DEALER) as control:
        control.routing_id, control.rcvtimeo, control.linger = session, 10_000, 0
        control.connect(stats.labels["endpoint"])
        control.send(wire.encode(Kind.HELLO, 0, 0, wire.Hello(cluster.name), versions.HELLO_FLAGS))
        welcome = wire.decode(control.recv(), 1 << 20).body
    sock = socket.create_connection(stream.parse_endpoint(welcome.data[0]))
    sock.sendall(stream.preface(session, welcome.token))
    return sock


def stopped(pid: int) -> bool:
    """Whether no thread of the process runs."""
    states = [path.read_text().rpartition(")")[2].split()[0] for path in threads_of(pid)]
    return set(states) == {"T"}


def threads_of(pid: int) -> list[Path]:
    return list(Path(f"/proc/{pid}/task").glob("*/stat"))


def put_elsewhere(kv: Client, key: str) -> bool:
    try:
        return kv.put(key, b"new", timeout=1.0) == 1
    except P2PKVError:
        return False


def test_metrics_count_native_read_connections_requests_and_bytes(
    cluster: Cluster, kv: Client
) -> None:
    kv.put("k", b"12345")
    before = settled(kv, ["k"])
    assert kv.get("k") == b"12345"
    assert total(kv, "read_connections") == 1
    assert total(kv, "read_requests_total") - before["read_requests_total"] == 1
    assert total(kv, "read_value_bytes_total") - before["read_value_bytes_total"] == 5
    assert total(kv, "read_connections_dropped_total") == 0
