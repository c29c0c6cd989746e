"""What a client says of a cluster that is not there, or not as expected; finding it again."""

from __future__ import annotations

import os
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from clusters import Cluster
from support import KINDS, client_of, configured

from p2pkv import AsyncClient, Client, ClientConfig
from p2pkv.errors import ConfigError, InvalidArgument, ProtocolError, TooLarge, Unreachable
from p2pkv.etcd_server import EtcdCluster
from p2pkv.host import local_state

MIB = 1 << 20
LIMITS = {
    "message_bytes_max": MIB,
    "value_bytes_max": 8 * MIB,
    "batch_keys_max": 16,
    "inflight_max": 4,
    "scan_keys_max": 16,
    "head_bytes_max": 64 << 10,
}
both = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd, limits=LIMITS, ucx="off", name="a-small-one") as cluster:
        yield cluster


@pytest.fixture
def closed() -> Iterator[str]:
    """An address that refuses connections."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{sock.getsockname()[1]}"


@pytest.fixture
def stranger() -> Iterator[str]:
    """The address of a server that hangs up."""
    with socketserver.TCPServer(("127.0.0.1", 0), socketserver.BaseRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()


def complaint(kind: str, **fields: Any) -> str:
    with configured(kind, ClientConfig(**fields)) as kv, pytest.raises(Unreachable) as caught:
        kv.put("k", b"v")
    return str(caught.value)


@both
def test_a_refused_etcd_connection_reports_the_address_and_its_config_source(
    kind: str, closed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("P2PKV_ETCD__ENDPOINTS", f"http://{closed}")
    said = complaint(kind)
    assert f"etcd at http://{closed}" in said
    assert "from P2PKV_ETCD__ENDPOINTS" in said
    assert "refused" in said


def test_the_error_for_an_unknown_cluster_lists_the_existing_clusters(cluster: Cluster) -> None:
    said = complaint("Client", etcd=cluster.etcd_config(), cluster="wrong")
    assert "there is no cluster 'wrong'" in said
    assert repr(cluster.name) in said


def test_the_error_names_each_failed_seed_with_its_cause(closed: str, stranger: str) -> None:
    said = complaint("AsyncClient", seeds=[f"tcp://{closed}", f"tcp://{stranger}"])
    assert f"{closed}: nothing listens there" in said
    assert f"{stranger}: the listener is not a p2pkv node's control port" in said


@both
def test_forcing_ucx_on_a_node_without_it_fails_from_the_first_call(
    kind: str, cluster: Cluster
) -> None:
    with client_of(kind, cluster, path="ucx") as kv:
        for _ in range(2):
            with pytest.raises(ConfigError, match="path = 'ucx'"):
                kv.get("k")


@both
@pytest.mark.parametrize("path", ["auto", "tcp", "zmq"])
def test_a_client_adapts_to_a_nodes_lower_limits_or_names_the_exceeded_one(
    kind: str, path: str, cluster: Cluster
) -> None:
    items = {f"k{i}": os.urandom(1000 * i) for i in range(150)} | {"large": os.urandom(3 * MIB)}
    with client_of(kind, cluster, path=path, timeout_s=30) as kv:
        assert kv.put("first", items["large"]) == 1
        assert kv.batch_put(items) == [1] * len(items)
        assert kv.batch_get(list(items)) == list(items.values())
        with pytest.raises(ProtocolError, match=f"value_bytes_max = {8 * MIB} of the node"):
            kv.put("k", bytes(9 * MIB))


async def test_config_fields_are_keyword_arguments_and_limit_errors_name_the_client(
    closed: str,
) -> None:
    fields: Any = {"seeds": f"tcp://{closed}", "limits": {"value_bytes_max": 3}, "timeout_s": 1}
    said = "of this client: raise limits.value_bytes_max"
    with Client(**fields) as kv, pytest.raises(TooLarge, match=said):
        kv.put("k", b"four")
    async with AsyncClient(**fields) as other:
        with pytest.raises(TooLarge, match=said):
            await other.put("k", b"four")
    with pytest.raises(ConfigError, match="did you mean `lanes`"):
        Client(**fields, lane=2)
    with pytest.raises(ConfigError, match="pass only one"):
        Client(**fields, timeout=2)


def test_a_boolean_ttl_is_rejected_and_datetime_arrays_round_trip(cluster: Cluster) -> None:
    dates = np.array(["2020-01-01", "2021-02-03"], "datetime64[D]")
    with cluster.client() as kv:
        with pytest.raises(InvalidArgument, match="ttl = True"):
            kv.put("k", b"v", ttl=True)
        kv.put("dates", dates)
        kv.get_into("dates", back := np.zeros_like(dates))
    assert (back == dates).all()


def test_the_reason_for_not_mapping_local_node_memory_is_logged_once(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    (file,) = cluster["n0"].arenas
    aside = file.rename(file.with_name(f"aside-{file.name}"))
    try:
        for kind in KINDS:
            with client_of(kind, cluster) as kv:
                assert [kv.put("k", b"v") for _ in range(3)] == [1] * 3
    finally:
        aside.rename(file)
    assert caplog.text.count(f"{file} is gone") == 1


@contextmanager
def up(name: str, bucket_count: int) -> Iterator[None]:
    """A cluster with an etcd of its own, known here as those of ``p2pkv up`` are."""
    lock = local_state.Lock.take(name)
    assert lock is not None
    try:
        with Cluster(1, name=name, bucket_count=bucket_count) as cluster:
            local_state.write(
                local_state.LocalState(name, os.getpid(), tuple(cluster.etcd.endpoints))
            )
            yield
    finally:
        lock.release()


def test_clients_rediscover_a_recreated_local_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    name, keys = f"anew-{os.getpid()}", [f"k{i}" for i in range(20)]
    with ExitStack() as stack:
        with up(name, 256):
            configs = [ClientConfig(cluster=name, path=p, timeout_s=60) for p in ("auto", "tcp")]
            clients = [stack.enter_context(configured(k, c)) for k in KINDS for c in configs]
            for kv in clients:
                kv.batch_put(dict.fromkeys(keys, b"old"))
                assert kv.batch_get(keys) == [b"old"] * len(keys)
        with pytest.raises(Unreachable, match="`p2pkv up`"):
            clients[0].get("k", timeout=1)
        with up(name, 16):
            for i, kv in enumerate(clients):
                if i % 3:
                    assert kv.put("new", b"new") == 1
                assert kv.batch_get(keys) == [None] * len(keys)
                assert kv.put("new", b"new") == 1


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_the_client_constructor_raises_if_no_cluster_address_is_known(kind) -> None:
    with pytest.raises(ConfigError, match=r"for cluster 'nowhere': pass .* `p2pkv up`"):
        kind(cluster="nowhere")
