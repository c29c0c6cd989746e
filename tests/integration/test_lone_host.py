"""A host hits what its own node has, while etcd and all other hosts are away."""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from clusters import SOON_FENCE, Cluster
from keyside import NEW, key_file
from outage import leave_alone
from typer.testing import CliRunner
from untimed import FOREVER_S
from xxhash import xxh3_128_digest

from p2pkv import Client
from p2pkv.adapters.cache import Cache, CacheConfig, NotAsked
from p2pkv.calls.operations.cache_reads import Unconfirmed
from p2pkv.cli import app
from p2pkv.cluster.metadata.provisional import has_provisional_records
from p2pkv.errors import DeadlineExceeded, Stalled
from p2pkv.testing import etcd as etcds
from p2pkv.testing.waiting import wait_for

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))
from modelless import ArrayPages, ModellessEngine

pytestmark = pytest.mark.timed

PROMPTS = [[xxh3_128_digest(b"%d/%d" % (n, i)) for i in range(40)] for n in range(4)]
SIZE = 256 << 10
PATIENT = CacheConfig(
    lookup_timeout_s=10 * FOREVER_S, transfer_timeout_s=10 * FOREVER_S, compute_bytes_per_s=0
)
"""A call that waited for its deadline would outlast the test."""


@contextmanager
def hosts(names, of_a=(), **config):
    with Cluster(0, **SOON_FENCE, **config) as cluster:
        for name in names:
            cluster.add_node(name, host=name, wait=False, **dict(of_a if name == "a" else ()))
        cluster.wait_settled()
        cluster.wait_copied()
        try:
            yield cluster
        finally:
            for node in cluster:
                if node.running:
                    node.kill()


def engine(where, **options):
    pages = ArrayPages(65, 16 << 10, 1)
    return closing(ModellessEngine(pages, host="a", blocks_per_group=4, **where, **options))


@pytest.fixture(scope="module")
def lone(tmp_path_factory):
    """Node a has a tenant's values, most of them only on its disk."""
    folder = tmp_path_factory.mktemp("lone")
    disk = {"disk_path": str(folder / "disk"), "disk_limit": 256 << 20, "disk_writes_per_day": 0}
    key = key_file(folder / "key", NEW)
    with hosts("abc", disk, key_file=key, memory_limit_bytes=8 << 20) as cluster:
        tenant = str(cluster.add_tenant("team"))
        where = {"cluster": cluster.name, "seeds": [cluster.endpoint("a")], "key_file": tenant}
        with engine(where) as first:
            for prompt in PROMPTS:
                first.serve(prompt)
            kv, keys = first.cache.client, [f"key {i}" for i in range(400)]
            own = [k for k, at in zip(keys, kv.locate(keys), strict=True) if at.member.node == "a"]
            missing, cold, warm, *once = own[:51]
            kv.put(cold, bytes(SIZE))

            def fill():  # A busy disk may skip a value.
                for i, name in enumerate(once):
                    kv.put(name, bytes([i]) * SIZE, write_once=True)
                return all(kv.batch_exists(once))

            wait_for(fill, "the disk does not take the values")
            kv.put(warm, b"may change")
            tags = [f"{{tag {i}}}" for i in range(400)]
            tagged = next(k for k in tags if kv.locate([k])[0].member.node == "a")
            kv.put(tagged, b"", write_once=True)
        leave_alone(cluster, "a")
        cluster["c"].kill()
        others = [missing, cold, warm]
        yield SimpleNamespace(
            cluster=cluster, where=where, once=once, others=others, tagged=tagged, key=key
        )


def test_doctor_reports_the_fenced_node_and_suggests_a_take_over(lone):
    where = [f"--cluster={lone.cluster.name}", f"--seeds={lone.where['seeds'][0]}"]
    said = CliRunner().invoke(app, ["doctor", "--json", f"--key-file={lone.key}", *where]).stdout
    checks = {check["check"]: check for check in json.loads(said)["checks"]}
    assert checks["node a@1"]["found"].endswith("it is fenced")
    assert checks["path a@1 auto"]["found"] == "not measured, because the node is fenced"
    assert (said.count("--take-over"), said.count("p2pkv forget")) == (1, 0)


def test_a_fenced_node_confirms_only_existing_write_once_values_to_a_new_client(lone):
    with Client(**lone.where) as kv:
        assert all(kv.batch_exists(lone.once))
        assert kv.match_prefix(lone.once) == len(lone.once)
        for key in lone.others:
            with pytest.raises((Stalled, DeadlineExceeded)):
                kv.exists(key, timeout=0.1)
        with pytest.raises((Stalled, DeadlineExceeded)):
            kv.match_prefix(lone.once + lone.others, timeout=0.1)
    with Client(**lone.where, read="primary") as kv:
        kv.stats(nodes=["a"])
        with pytest.raises((Stalled, DeadlineExceeded)):
            kv.exists(lone.once[-1], timeout=0.1)


def test_neither_misses_nor_failed_saves_stop_a_caches_hits(lone, caplog):
    with Client(**lone.where) as kv, Cache(kv, PATIENT, write_once=True) as cache:
        for _ in range(3):
            assert not any(cache.exists(lone.others))
            new = lone.others[:1]
            (saved,) = cache.ask(new, lambda _: kv.batch_put({lone.others[0]: b""}, timeout=0.05))
        assert type(saved) is NotAsked
        assert (
            "node a@1 is read-only; saves skip it until a probe succeeds, "
            "but its blocks can still hit"
        ) in caplog.text
        assert cache.match(lone.once + lone.others) == len(lone.once)
        assert cache.read(lone.once[:1], lambda _: kv.batch_get(lone.once[:1])) == [bytes(SIZE)]
        targets = [bytearray(SIZE) for _ in lone.once]
        assert cache.load(lone.once, targets) == [SIZE] * len(targets)
        assert all(target == bytes([i]) * SIZE for i, target in enumerate(targets))


def test_a_probe_of_a_fenced_node_fails_even_if_the_probed_key_exists(lone, caplog):
    caplog.set_level("INFO", "p2pkv")
    config = CacheConfig(open_first_s=0.01, probe_timeout_s=2)  # A probe may have to reconnect.
    with Client(**lone.where) as kv, Cache(kv, config, write_once=True) as cache:
        assert kv.exists(lone.tagged)
        while "is read-only; saves skip it" not in caplog.text:
            cache.ask([lone.tagged], lambda _: kv.batch_put({lone.tagged: b""}, timeout=0.05))
        outcomes = ("are still not saved", "responded to a probe")
        wait_for(lambda: any(each in caplog.text for each in outcomes), "the node is not probed")
        assert "responded to a probe" not in caplog.text


def test_a_reader_probes_a_stalled_node_and_then_skips_it_except_for_hits(lone):
    config = CacheConfig(lookup_timeout_s=FOREVER_S, open_first_s=0.01, probe_timeout_s=0.2)
    with Client(**lone.where) as kv, Cache(kv, config, write_once=True) as cache:
        keys = [lone.others[0], lone.once[0]]
        assert type(cache.present(keys)[0]) is Unconfirmed
        wait_for(lambda: type(cache.present(keys)[0]) is NotAsked, "the node is not probed")
        assert cache.present(keys)[1] is True
        assert kv.router.failures, "no other node was asked for the ring"


def test_a_cache_of_mutable_values_waits_for_a_stalled_node(lone):
    with Client(**lone.where) as kv, Cache(kv) as cache:
        kv.stats(nodes=["a"])
        assert type(cache.present(lone.others)[-1]) in (Stalled, DeadlineExceeded)


def test_a_restarted_engine_finds_its_hosts_blocks_without_their_entries(lone):
    with engine(lone.where, cache={"compute_bytes_per_s": 0}, connect_timeout_s=0.5) as again:

        def hits_all_without_asking_the_absent():
            served = [again.serve([*p, bytes(16)], saves=False) for p in PROMPTS]
            assert not any(each.wrong for each in served)
            unavailable = {peer and peer.node for peer in again.cache.calls.health.unavailable}
            return unavailable == {"b", "c"} and all(len(each.loaded) == 40 for each in served)

        wait_for(hits_all_without_asking_the_absent, "the engine misses")


def test_backups_serve_hits_without_their_primary_even_while_records_are_provisional():
    with hosts("ab", replication_factor=2) as cluster, ExitStack() as stack:
        kv = stack.enter_context(cluster.client(path="tcp"))
        cache = stack.enter_context(Cache(kv, CacheConfig(compute_bytes_per_s=0), write_once=True))
        keys, missing = [f"key {i}" for i in range(32)], [cluster.key_of(n) for n in "ab"]
        kv.batch_put(dict.fromkeys(keys, b"value"), write_once=True)
        cluster.wait(
            lambda: {node.figures["objects"] for node in kv.stats().values()} == {len(keys)},
            "a backup has not heard of a commit",
        )
        leave_alone(cluster, "a")

        def only_b_fails():
            assert not any(cache.exists(missing))
            return [peer.node for peer in cache.calls.health.unavailable] == ["b"]

        wait_for(only_b_fails, "b is still asked")
        cache.config = PATIENT
        assert cache.match(keys + missing) == len(keys)
        assert cache.get(keys) == [b"value"] * len(keys)
        assert only_b_fails()

        etcds.empty(cluster.etcd)  # Without b, no record can be ratified.

        def is_written_back():
            view = cluster.view()
            return len(view.buckets) == kv.router.table.bucket_count and has_provisional_records(
                view
            )

        cluster.wait(is_written_back, "the records are not written back")
        kv.stats(nodes=["a"])  # This fetches the new ring.
        assert cache.match(keys + missing) == len(keys)
        assert cache.get(keys) == [b"value"] * len(keys)
