"""Both adapters under the installed LMCache's own storage manager and cache engine, with a node.

LMCache has no scheduler, and so no preemption. What a preempted request means to it is a lookup
whose chunks are given back unread, and a second lookup later.
"""

from __future__ import annotations

import itertools
import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
from clusters import Cluster
from cold_values import MIB, map_indexes, nodes_with_disks

from p2pkv import Client
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.lmcache.names import ObjectNames
from p2pkv.adapters.placement.toucher import Toucher
from p2pkv.adapters.wrapped_connectors import SALT_MARK, UNSHARED
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

pytestmark = pytest.mark.filterwarnings("default")

CHUNKS, CHUNK_BYTES = 4, 8192
WAIT_S = 60.0


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: Cluster) -> Iterator[Client]:
    """A client of a store that is empty at first."""
    with cluster.client(timeout=WAIT_S) as client:
        client.delete_range("")
        yield client


@pytest.fixture
def options(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    monkeypatch.setenv("LMCACHE_TRACK_USAGE", "false")
    return {
        "etcd_endpoints": ",".join(cluster.etcd.endpoints),
        "cluster": cluster.name,
        "cache": {"lookup_timeout_s": 10.0, "transfer_timeout_s": 10.0},
    }


def stored(kv: Client) -> list[bytes]:
    return sorted(key for key, _ in kv.scan_keys("lmc"))


def pins(kv: Client) -> int:
    return int(sum(stats.figures["pins"] for stats in kv.stats().values()))


# -- the second level of the server


class Server:
    """The storage manager of LMCache's server, made from its command line."""

    def __init__(self, options: dict[str, Any], *, plain_keys: bool = True) -> None:
        import torch
        from lmcache.v1.distributed import api, config, storage_manager

        adapter = {
            "type": "plugin",
            "module_path": "p2pkv.adapters.lmcache",
            "class_name": "P2PKVL2Adapter",
            "adapter_params": options | ({"plain_keys": True} if plain_keys else {}),
        }
        line = ["--l1-size-gb=0.01", "--no-l1-use-lazy", "--eviction-policy=LRU"]
        arguments = config.get_arg_parser().parse_args([*line, "--l2-adapter", json.dumps(adapter)])
        arguments.shm_name = ""  # The server's default; without it, managers share one segment.
        self.manager = storage_manager.StorageManager(config.parse_args_to_config(arguments))
        self._api = api
        self._layout = api.MemoryLayoutDesc([torch.Size([CHUNK_BYTES])], [torch.uint8])
        self._owners_of = getattr(storage_manager, "l1_owners_of", None)  # since 0.5.7

    def keys(self, salt: str = "") -> list[Any]:
        hashes = [bytes([chunk]) * 32 for chunk in range(CHUNKS)]
        return [self._api.ObjectKey(each, "model", 1, cache_salt=salt) for each in hashes]

    def save(self, salt: str = "") -> None:
        """Fills the chunks with 1, 2, 3 and 4."""
        keys = self.keys(salt)
        objects = self.manager.reserve_write(keys, self._layout)
        for key, each in objects.items():
            each.tensor.fill_(keys.index(key) + 1)
        self.manager.finish_write(
            list(objects), *([self._owners_of(objects)] if self._owners_of else [])
        )

    def prefetch(self, salt: str = "") -> list[Any]:
        """Returns the keys of the hits, which LMCache then holds locked in its first level."""
        keys = self.keys(salt)
        spec = self._api.PrefetchTaskSpec([self._api.GroupedObjectKeys(keys, 0, self._layout)])
        handle = self.manager.submit_prefetch_task(spec)
        assert self.manager.wait_prefetch_status(handle, WAIT_S)
        (hits,) = self.manager.query_prefetch_status(handle).hit_cells
        return [key for i, key in enumerate(keys) if hits.test(i)]

    def load(self, salt: str = "") -> list[int]:
        """Returns the value that each chunk of the hit is filled with."""
        if not (keys := self.prefetch(salt)):
            return []
        with self.manager.read_prefetched_results(keys) as objects:
            values = [each.tensor.unique().item() for each in objects]
        self.manager.finish_read_prefetched(keys)
        return values


@pytest.fixture
def server(options: dict[str, Any], kv: Client) -> Iterator[Callable[[], Server]]:
    with ExitStack() as stack:

        def start() -> Server:
            started = Server(options)
            stack.callback(started.manager.close)
            return started

        yield start


def saved_by(server: Server, kv: Client, salt: str = "") -> list[bytes]:
    server.save(salt)
    wait_for(lambda: len(stored(kv)) == CHUNKS, "the chunks are not saved")
    return stored(kv)


def test_a_server_loads_what_another_saved(server: Callable[[], Server], kv: Client) -> None:
    first, second = server(), server()
    assert second.load() == []
    saved_by(first, kv)
    assert second.load() == [1, 2, 3, 4]
    wait_for(lambda: pins(kv) == 0, "the chunks stay pinned")


def test_chunks_without_a_fingerprint_are_neither_found_nor_stored_by_default(
    server: Callable[[], Server], options: dict[str, Any], kv: Client
) -> None:
    plain = saved_by(server(), kv)
    strict = Server(options, plain_keys=False)
    with closing(strict.manager):
        assert strict.load() == []
        for salt in ("team-a", f"{SALT_MARK}team-a", UNSHARED):
            strict.save(salt)
            assert strict.load(salt) == [], "LMCache's own memory has them"
        strict.save(SALT_MARK + "0" * 32)
        wait_for(lambda: len(stored(kv)) >= len(plain) + CHUNKS, "the chunks are not saved")
        assert len(stored(kv)) == len(plain) + CHUNKS
        ((_, adapter),) = strict.manager.l2_adapters()
        assert adapter.report_status()["plain_chunks_refused_total"] == 2 * CHUNKS


def test_a_failed_load_ends_a_servers_hit(server: Callable[[], Server], kv: Client) -> None:
    third = saved_by(server(), kv)[2]
    kv.delete(third)
    kv.put(third, b"the lookup finds this value, and the load cannot use it")
    assert server().load() == [1, 2]
    wait_for(lambda: pins(kv) == 0, "the chunks stay pinned")


def test_a_server_reloads_the_chunks_that_a_preempted_request_released(
    server: Callable[[], Server], kv: Client
) -> None:
    saved_by(server(), kv)
    second = server()
    keys = second.prefetch()
    assert len(keys) == CHUNKS
    second.manager.finish_read_prefetched(keys)
    second.manager.clear()
    assert second.manager.get_l1_usage()[0] == 0
    wait_for(lambda: pins(kv) == 0, "the chunks stay pinned")
    assert second.load() == [1, 2, 3, 4]


def in_memory(cluster: Cluster, keys: list[bytes]) -> list[bool]:
    with Cache(cluster.client(timeout=WAIT_S), owned=True) as cache:
        map_indexes(cluster, cache)
        return list(cache.host.has_in_memory(keys))


def test_a_hit_in_memory_is_served_while_hits_on_disk_wait(
    etcd: EtcdCluster, options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(nodes_with_disks(etcd, tmp_path, 1))
        kv = stack.enter_context(cluster.client(timeout=WAIT_S))
        # Without the node's index, as on another host, only the lookup tells what is on disk.
        options |= {"cluster": cluster.name, "path": "tcp"}
        options["cache"] |= {"threads": 1}
        writer, reader = Server(options), Server(options)
        stack.callback(writer.manager.close)
        stack.callback(reader.manager.close)

        cold = saved_by(writer, kv, "cold")
        fillers = (f"filler {n}" for n in itertools.count())
        while any(in_memory(cluster, cold)):
            for filler in itertools.islice(fillers, 32):
                kv.put(filler, bytes(MIB // 4))
        writer.save("warm")
        wait_for(lambda: len(stored(kv)) == 2 * CHUNKS, "the chunks are not saved")

        waiting, drive, calls = threading.Event(), threading.Event(), []
        stack.callback(drive.set)

        def stall(name: str) -> None:
            """A node responds to these calls only when it has read the values."""
            call = getattr(Client, name)

            def stalled(client: Client, keys: list[bytes], *more: Any, **given: Any) -> Any:
                if set(keys) & set(cold):
                    calls.append(name)
                    waiting.set()
                    drive.wait()
                return call(client, keys, *more, **given)

            monkeypatch.setattr(Client, name, stalled)

        for name in ("pin", "unpin", "batch_get_into"):
            stall(name)
        from_disk = ThreadPoolExecutor(1).submit(reader.load, "cold")
        assert waiting.wait(WAIT_S)
        assert reader.load("warm") == [1, 2, 3, 4]
        assert not any(in_memory(cluster, cold)), "a prefetch may overtake an earlier load"
        drive.set()
        assert from_disk.result() == [1, 2, 3, 4]
    assert calls == ["batch_get_into"]


def test_a_salt_shares_no_chunks_with_its_percent_encoded_form(
    server: Callable[[], Server], kv: Client
) -> None:
    saved_by(server(), kv, "{a}")
    second = server()
    assert (second.load("%7Ba%7D"), second.load("{a}")) == ([], [1, 2, 3, 4])


def test_a_touched_prompt_outlasts_newer_values_and_is_evicted_tail_first(
    etcd: EtcdCluster, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    from lmcache.v1.distributed import api, storage_manager

    if not hasattr(storage_manager.StorageManager, "touch_cached_keys"):
        pytest.skip("LMCache touches its second level since 0.5.7")
    confirmed, send = SimpleQueue(), Toucher.send
    monkeypatch.setattr(Toucher, "send", lambda *given: confirmed.put(send(*given)))
    keys = [
        api.ObjectKey(bytes([chunk]) * 32, "model", 1, object_group_id=group)
        for group in range(2)
        for chunk in range(16)
    ]
    names = [ObjectNames("ns").of(key) for key in sorted(keys, key=lambda key: key.chunk_hash)]
    newer, value = [b"newer %d" % n for n in range(16)], bytes(128 << 10)
    with Cluster(2, etcd=etcd, memory_limit_bytes=8 << 20) as small, small.client() as kv:
        server = Server(options | {"cluster": small.name, "namespace": "ns"})
        with closing(server.manager):
            for salt in "abcdefgh":  # A server touches only the nodes that it has connected to.
                assert server.prefetch(salt) == []
            kv.batch_put([(name, value) for name in names])
            kv.batch_put([(name, value) for name in newer])
            server.manager.touch_cached_keys(keys)
            assert confirmed.get(timeout=WAIT_S) == [True] * len(keys)
        on_n0 = [name for name in names + newer if kv.locate([name])[0].member.node == "n0"]
        prompt, lengths = [name for name in on_n0 if name in names], set()
        numbers = itertools.count()
        while present := {key for key, _ in kv.scan_keys("")}.intersection(on_n0):
            assert present >= set(prompt) or present == set(prompt[: len(present)])
            lengths.add(len(present))
            kv.put(f"filler {next(numbers)}", value)
        assert min(lengths) < len(prompt)


# -- the connector of an engine in a process


class Engine:
    """LMCache's cache engine without a local cache, so that every hit is the store's."""

    def __init__(self, options: dict[str, Any]) -> None:
        import lmcache_engine as parts
        import torch

        self.truth = torch.rand(parts.LAYERS, 2, parts.TOKENS, parts.HEADS * parts.DIMENSION)
        self.kv = torch.zeros_like(self.truth)
        self.tokens = list(range(parts.TOKENS))
        self.chunk = parts.CHUNK
        self.lmcache = parts.engine_of(self.kv, {"p2pkv": options})

    def save(self, kv: Client, tags: dict[str, str] | None = None) -> None:
        self.kv.copy_(self.truth)
        self.lmcache.store(tokens=self.tokens, request_configs=tags)
        wait_for(lambda: len(stored(kv)) == CHUNKS, "the chunks are not saved")

    def load(self) -> int:
        """Returns how many tokens were loaded, once it has checked their bytes."""
        self.kv.zero_()
        count = int(self.lmcache.retrieve(self.tokens).sum())
        assert self.kv[:, :, :count].equal(self.truth[:, :, :count])
        return count

    def key(self, kv: Client, chunk: int) -> bytes:
        *_, key = list(self.lmcache.token_database.process_tokens(self.tokens))[chunk]
        (name,) = (name for name in stored(kv) if name.endswith(key.to_string().encode()))
        return name


@pytest.fixture
def engine(options: dict[str, Any], kv: Client) -> Iterator[Engine]:
    import lmcache_engine

    yield Engine(options)
    lmcache_engine.LMCacheEngineBuilder.destroy(lmcache_engine.INSTANCE)


def test_an_engine_loads_what_it_saved(engine: Engine, kv: Client) -> None:
    assert (engine.lmcache.lookup(engine.tokens), engine.load()) == (0, 0)
    engine.save(kv)
    assert engine.lmcache.lookup(engine.tokens) == engine.load() == len(engine.tokens)


@pytest.mark.parametrize("replacement", [None, b"no chunk"], ids=["evicted", "spoiled"])
def test_a_failed_load_ends_an_engines_hit(
    engine: Engine, kv: Client, replacement: bytes | None
) -> None:
    engine.save(kv)
    assert engine.lmcache.lookup(engine.tokens) == len(engine.tokens)
    third = engine.key(kv, 2)
    kv.delete(third)
    if replacement:
        kv.put(third, replacement)
    assert engine.load() == 2 * engine.chunk


def test_an_engine_reloads_the_chunks_that_a_preempted_request_released(
    engine: Engine, kv: Client
) -> None:
    engine.save(kv)
    for _ in range(2):
        found = engine.lmcache.lookup(engine.tokens, lookup_id="request", pin=True)
        engine.lmcache.lookup_unpin("request")
        assert found == len(engine.tokens)
    assert engine.load() == len(engine.tokens)


@pytest.mark.parametrize(
    ("ours", "twin"),
    [({"user": "{a}"}, {"user": "%7Ba%7D"}), ({"a": "1", "b": "2"}, {"a": "1@b%2"})],
)
def test_different_tags_with_the_same_serialization_share_no_chunks(
    engine: Engine, kv: Client, ours: dict[str, str], twin: dict[str, str]
) -> None:
    configs = [{f"lmcache.tag.{name}": v for name, v in tags.items()} for tags in (ours, twin)]
    engine.save(kv, configs[0])
    found = [engine.lmcache.lookup(engine.tokens, request_configs=each) for each in configs]
    assert found == [len(engine.tokens), 0]
