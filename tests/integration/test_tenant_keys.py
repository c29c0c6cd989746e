"""What tenants and the holders of the cluster's key see of each other's keys and figures."""

import inspect
import json
import secrets
from contextlib import closing

import numpy as np
import pytest
from clusters import Cluster
from fakecuda import FakeCuda
from keyside import NEW, key_file
from msgspec.structs import replace
from onduty import get
from support import figure
from timeouts import PATIENT_ENVIRON
from typer.testing import CliRunner
from ways import Blocking

from p2pkv import AsyncClient, Client
from p2pkv.adapters.events import ledger
from p2pkv.adapters.events.watching import Watcher
from p2pkv.adapters.mooncake.store import MooncakeDistributedStore
from p2pkv.calls.operations.removals import RemovalCursor
from p2pkv.calls.tensors import cuda, gpu_arena, staging
from p2pkv.cli import app
from p2pkv.errors import Miss, PermissionDenied, ProtocolError, TooLarge
from p2pkv.protocol.wire import EngineInfo, RequestUsage, Touching, TouchSpan, Usage
from p2pkv.server.monitoring.engines import TENANT_KEPT_MAX
from p2pkv.store.digests import key_hash
from p2pkv.testing.waiting import wait_for

KIB, MIB = 1 << 10, 1 << 20
LIMITS = {"message_bytes_max": MIB}


@pytest.fixture(scope="module")
def cluster(etcd, tmp_path_factory):
    folder = tmp_path_factory.mktemp("tenants")
    config = {
        "key_file": key_file(folder / "key", NEW),
        "bucket_count": 8,
        "replication_factor": 2,
        "memory_limit_bytes": 8 * MIB,
        "limits": LIMITS,
        "disk_writes_per_day": 0,
    }
    with Cluster(0, etcd=etcd, **config) as cluster:
        for name in ("n0", "n1"):
            cluster.add_node(name, wait=False, disk_path=[str(folder / name)], disk_limit=256 * MIB)
        cluster.wait_settled()
        cluster.wait_copied()
        cluster.files = {"a": cluster.add_tenant("a"), "b": cluster.add_tenant("b", trusted=True)}
        yield cluster


def seeds_of(cluster):
    return tuple(record.control[0] for record in cluster.view().nodes.values())


def config_of(cluster, tenant, **changes):
    """Returns a tenant's configuration, which names no etcd."""
    config = cluster.client_config(limits=LIMITS, timeout_s=30.0, **changes)
    return replace(config, etcd=None, seeds=seeds_of(cluster), key_file=str(cluster.files[tenant]))


@pytest.fixture(scope="module")
def admin(cluster):
    with cluster.client(limits=LIMITS, timeout=30.0) as kv:
        yield kv


@pytest.fixture(scope="module")
def a(cluster):
    with Client.from_config(config_of(cluster, "a")) as kv:
        yield kv


@pytest.fixture(scope="module")
def b(cluster):
    with Client.from_config(config_of(cluster, "b")) as kv:
        yield kv


def listed(kv, items):
    async def collect():
        return [item async for item in items]

    return kv._loop.run_until_complete(collect()) if isinstance(kv, Blocking) else list(items)


def filled(call):
    """Returns what ``call`` has copied into the buffer that it is given."""
    call(buffer := bytearray(3))
    return buffer


OLD, PUT = b"old", b"put"
CALLS = {
    # Each call has its result and the value that the key has after it. The key had OLD.
    "put": (lambda kv, k: kv.put(k, PUT), 2, PUT),
    "put_from": (lambda kv, k: kv.put_from(k, [b"p", b"ut"]), 2, PUT),
    "batch_put": (lambda kv, k: kv.batch_put([(k, b"first"), (k, PUT)]), [2, 2], PUT),
    "batch_put_from": (lambda kv, k: kv.batch_put_from([k], [[b"p", b"ut"]]), [2], PUT),
    "get": (lambda kv, k: (kv.get(k), bytes(kv.get(k, zero_copy=True))), (OLD, OLD), OLD),
    "get_into": (lambda kv, k: filled(lambda to: kv.get_into(k, to)), OLD, OLD),
    "get_range": (lambda kv, k: kv.get_range(k, 1), b"ld", OLD),
    "batch_get": (lambda kv, k: kv.batch_get([k, "none"]), [OLD, None], OLD),
    "batch_get_into": (lambda kv, k: filled(lambda to: kv.batch_get_into([k], [to])), OLD, OLD),
    "batch_get_range": (lambda kv, k: kv.batch_get_range([k], [(0, 1)]), [b"o"], OLD),
    "exists": (lambda kv, k: kv.exists(k), True, OLD),
    "batch_exists": (lambda kv, k: kv.batch_exists([k, "none"]), [True, False], OLD),
    "match_prefix": (lambda kv, k: kv.match_prefix([k, k, "none"]), 2, OLD),
    "locate_prefix": (lambda kv, k: kv.locate_prefix([k, "none"]).blocks, 1, OLD),
    "prefetch": (lambda kv, k: kv.prefetch([k]), 1, OLD),
    "pin": (lambda kv, k: kv.pin([k], ttl=0.01), [True], OLD),
    "unpin": (lambda kv, k: kv.unpin([k]), [True], OLD),
    "expire": (lambda kv, k: kv.expire(k, 600), None, OLD),
    "batch_expire": (lambda kv, k: kv.batch_expire([k, "none"], 600), [True, False], OLD),
    "ttl": (lambda kv, k: kv.ttl(k), float("inf"), OLD),
    "batch_ttl": (lambda kv, k: kv.batch_ttl([k, "none"]), [float("inf"), None], OLD),
    "scan": (lambda kv, k: listed(kv, kv.scan(k)) == [(k.encode(), OLD)], True, OLD),
    "scan_keys": (lambda kv, k: listed(kv, kv.scan_keys(k)) == [(k.encode(), 3)], True, OLD),
    "delete": (lambda kv, k: kv.delete(k), True, None),
    "batch_delete": (lambda kv, k: kv.batch_delete([k]), [True], None),
    "delete_range": (lambda kv, k: kv.delete_range(k), 1, None),
}
TESTED_BELOW = {
    "locate",
    "reaches_directly",
    "put_tensor",
    "batch_put_tensor",
    "get_tensor",
    "batch_get_tensor",
    "offer_prompt",  # test_placement.py offers a tenant's prompts.
    "touch_prompts",
    "removals",
    "stats",
    "report_usage",
}
WITHOUT_KEYS = {
    "close",
    "drain",
    "scrub",
    "from_config",
    "rdma_metrics",
    "register_buffer",
    "unregister_buffer",
}


def test_every_public_call_is_tried_with_a_tenants_key():
    members = inspect.getmembers(Client, callable) + inspect.getmembers(AsyncClient, callable)
    public = {name for name, _ in members if not name.startswith("_")}
    assert public == CALLS.keys() | TESTED_BELOW | WITHOUT_KEYS


@pytest.mark.parametrize(
    ("tenant", "path", "kind"),
    [
        ("a", "auto", Client.from_config),
        ("a", "zmq", Client.from_config),
        ("a", "auto", Blocking),
        ("b", "auto", Client.from_config),
    ],
)
def test_calls_reach_the_tenants_own_keys(cluster, admin, tenant, path, kind):
    with closing(kind(config_of(cluster, tenant, path=path))) as kv:
        prefix = cluster.view().tenants.named(tenant).prefix
        for name, (call, result, after) in CALLS.items():
            key = f"{name}-{secrets.token_hex(4)}"
            admin.put(stored := prefix + key.encode(), OLD)
            assert call(kv, key) == result, name
            assert admin.batch_get([stored, key]) == [after, None], name
        keys = [b"k%d" % i for i in range(32)]
        assert kv.locate(keys) == admin.locate([prefix + key for key in keys])
        assert len(set(kv.locate([b"{tag}" + key for key in keys]))) == 1

        tensor, out = np.arange(6.0), np.zeros(6)
        assert [kv.put_tensor("t", tensor), *kv.batch_put_tensor({"u": tensor})] == [2, 2]
        assert admin.get_tensor(prefix + b"t").tolist() == tensor.tolist()
        assert kv.get_tensor("u").tolist() == tensor.tolist()
        assert kv.batch_get_tensor(["t"], outs=[out])[0].tolist() == tensor.tolist()

        large = secrets.token_bytes(MIB + KIB)
        assert kv.put("large", large)
        assert kv.get("large") == large
        assert admin.delete(prefix + b"large")


def test_a_touch_finds_only_the_tenants_own_blocks(a, b):
    a.put(b"{t}1", b"v")
    b.put(b"{t}2", b"v")
    spans = [
        TouchSpan([prefix + b"{t}"], b"12", 1, Touching.USED) for prefix in (b"", b.tenant_prefix)
    ]
    assert list(a.touch_prompts([spans], 1, (), {}).found) == [1, 0, 0, 0]


def test_memory_of_a_gpu_is_staged_or_copied_directly(cluster, admin):
    staging.forget_stages()
    with cuda.using(gpu := FakeCuda()):
        for tenant in "ab":
            with Client.from_config(config_of(cluster, tenant)) as kv:
                data = np.frombuffer(secrets.token_bytes(256 * KIB), np.uint8)
                source, target = gpu.protected(data), gpu.protected(np.zeros_like(data))
                places = [(kv.register_buffer(array), len(data)) for array in (source, target)]
                kv.exists("gpu")
                if tenant == "b":
                    wait_for(
                        lambda: not kv.exists("gpu") and kv.reaches_directly(["gpu"])[0], "shm"
                    )
                assert kv.put_from("gpu", places[0])
                assert kv.get_into("gpu", places[1]) == len(data)
                assert bytes(target.host) == admin.get(kv.tenant_prefix + b"gpu") == bytes(data)
    staging.forget_stages()
    gpu_arena.forget()


def test_errors_and_limits_refer_to_the_key_without_its_tenant_prefix(a):
    with pytest.raises(Miss, match=r"^key b'none' was not found"):
        a.expire("none", 1)
    assert a.put(b"k" * 1010, b"v")
    assert a.delete(b"k" * 1010)
    for call in (a.get, a.delete, a.delete_range, lambda key: a.batch_exists([key, "other"])):
        with pytest.raises(TooLarge, match="1011 bytes, plus 14 for the tenant's prefix, limit"):
            call(b"k" * 1011)
    assert a.put(a.tenant_prefix + b"twice", b"v")
    assert not a.exists(b"twice")


def test_the_near_cache_forgets_what_its_tenant_deletes(cluster, admin):
    config = config_of(cluster, "a", path="tcp", near_cache_s=600.0)
    with Client.from_config(config, near_cache_bytes=MIB) as kv:
        assert kv.put("near", OLD, write_once=True)
        assert kv.get("near") == OLD
        assert admin.delete(kv.tenant_prefix + b"near")
        assert kv.get("near") == OLD
        assert kv.put("near", PUT)
        assert kv.get("near") == PUT


def test_scans_deletes_and_removals_are_isolated_per_tenant_on_disks_and_backups_too(
    cluster, admin, a, b
):
    everybody = {b"admin": admin, b"a": a, b"b": b}
    # The last two keys sort before and behind those of all tenants.
    keys = [b"%d" % i for i in range(60)] + [b"\xff\xfe", b"\xff\xff"]
    for name, kv in everybody.items():
        kv.delete_range(b"")
        kv.batch_put(dict.fromkeys(keys, name.ljust(64 * KIB)))
        wait_for(lambda: not figure(admin, "disk_writes_waiting"), "all is written")
    assert figure(admin, "objects") < 2 * 3 * len(keys), "some values are only on disk"

    for name, kv in list(everybody.items()):
        cursors = {other: RemovalCursor() for other in everybody.values()}
        for other, cursor in cursors.items():
            cluster.wait(lambda: not other.removals(cursor).gap, "the gaps end")  # noqa: B023
            assert sorted(key for key, _ in other.scan_keys(page=5)) == sorted(keys)
        assert kv.batch_delete(keys[:30]) == [True] * 30
        for other, cursor in cursors.items():
            gone = {key_hash(kv.tenant_prefix + key) for key in keys[:30]}
            told = set(other.removals(cursor).hashes)
            assert gone <= told if other is kv else not gone & told
        assert kv.delete_range(b"\xff") == 2
        assert kv.delete_range(b"") == 30
        assert not list(kv.scan_keys())
        del everybody[name]
        if name == b"a":  # Now the backups have to show what they have kept.
            cluster["n1"].kill()
        for other_name, other in everybody.items():
            assert dict(other.scan()) == dict.fromkeys(keys, other_name.ljust(64 * KIB))
        if name == b"a":
            cluster["n1"].start()
            cluster.wait_settled()
            cluster.wait_copied()


def test_the_cluster_key_cannot_scan_or_delete_a_tenants_key_range(admin, a):
    a.put("mine", b"v")
    for prefix in (a.tenant_prefix, a.tenant_prefix[:8]):
        for call in (admin.delete_range, lambda prefix: list(admin.scan_keys(prefix))):
            with pytest.raises(ProtocolError, match="are a tenant's"):
                call(prefix)
    assert a.exists("mine")


def test_stats_include_no_metrics_of_other_tenants(cluster, admin, a, b):
    before = figure(b, "memory_bytes"), figure(b, "hits_total"), figure(a, "hits_total")
    assert a.put("counted", bytes(100 * KIB))
    assert a.get("counted")
    assert figure(a, "hits_total") > before[2]  # With backups, a late get is soon sent again.
    assert figure(b, "memory_bytes") <= before[0]
    assert figure(b, "hits_total") == before[1]
    for member, stats in admin.stats().items():
        own = {name.removeprefix("tenant/a/") for name in stats.figures if "/a/" in name}
        told = a.stats()[member]
        of_node = {"memory_limit_bytes", "load_ratio", "uptime_s", "draining", "disk_behind"}
        of_node |= {"memory_lifetime_s", "memory_obtainable_bytes", "memory_overflow_ratio"}
        assert told.figures.keys() == own | of_node
        assert told.labels.keys() == {
            "version",
            "endpoint",
            "host",
            "zone",
            "ucx",
            "serving",
            "stopping",
            "trusted",
        }
    assert None not in [part.load for part in a.locate_prefix(["counted"]).nodes.values()]
    for call in (a.scrub, lambda: a.drain("n0")):
        with pytest.raises(PermissionDenied, match="needs the cluster's key"):
            call()


def test_a_tenants_engines_are_counted_apart_and_displace_no_others(cluster, admin, a):
    admin.stats(), a.stats()  # A report needs the ring.
    assert admin.report_usage(Usage("f", "model", {"found_keys": 1}))
    for name in ["f", *map(str, range(100))]:
        assert a.report_usage(Usage(name, "model", {"found_keys": 1000 if name == "f" else 10}))
    engines = json.loads(command(cluster, "status", "--json", tenant="").stdout)["engines"]
    found = {engine["fingerprint"]: engine["counts"]["found_keys"] for engine in engines}
    assert (found["f"], found["a/f"]) == (1, 1000)
    assert len(found) <= 1 + 2 * TENANT_KEPT_MAX


def test_a_tenant_sees_only_its_own_engines_and_requests(cluster, admin, a):
    for name, kv in {"of-admin": admin, "of-a": a}.items():
        kv.stats()  # A report needs the ring.
        engine, request = EngineInfo(name, name, 1, "vLLM", "1"), RequestUsage(name, 0, {}, {})
        assert kv.report_usage(Usage("f", "m", {}, engine, [request]))
    for tenant, visible in {"a": {"of-a"}, "": {"of-a", "of-admin"}}.items():
        for arguments, field in ((["engines"], "engines"), (["explain", "of-"], "requests")):
            shown = json.loads(command(cluster, *arguments, "--json", tenant=tenant).stdout)
            assert {each["id"] for each in shown[field]} == visible


def test_nodes_label_vllms_counters_with_the_sessions_tenant(cluster, admin, a):
    a.stats()  # A report needs the ring.
    assert a.report_usage(Usage("f", "m", {"vllm_lookups": 7}))
    urls = [stats.labels["http"] for stats in admin.stats().values()]
    text = "".join(get(url, "/metrics", Authorization=f"Bearer {NEW.token}")[1] for url in urls)
    assert 'p2pkv_vllm_lookups_total{model="m",tenant="a"} 7' in text


def test_an_engine_learns_which_of_its_blocks_are_gone(cluster, a, monkeypatch):
    for timer in ("SWEEP_EVERY_NS", "SILENCE_NS"):  # Neither may come to the rescue.
        monkeypatch.setattr(ledger, timer, 1 << 60)
    watcher, keys = Watcher(a), [b"block0", b"block1"]
    a.batch_put(dict.fromkeys(keys, b"v"))
    watcher.stored(keys, [[key] for key in keys])
    cluster.wait(lambda: not a.removals(watcher._cursor).gap, "the gaps end")
    watcher.look()
    a.delete(b"block1")
    assert cluster.wait(lambda: watcher.look() or watcher.take_removed(), "it is gone") == {keys[1]}


def test_a_tenants_mooncake_store_works_but_cannot_contribute_memory(
    cluster, a, monkeypatch, caplog
):
    monkeypatch.setenv("P2PKV_KEY_FILE", str(cluster.files["a"]))
    monkeypatch.setenv("P2PKV_CLUSTER", cluster.name)
    for name, value in PATIENT_ENVIRON.items():
        monkeypatch.setenv(name, value)
    address = seeds_of(cluster)[0]
    with closing(MooncakeDistributedStore()) as store:
        assert store.setup("localhost", address, 16 * MIB, 0, "tcp", "", "") != 0
        assert "a node needs the cluster's key" in caplog.text
    with closing(MooncakeDistributedStore()) as store:
        assert store.setup("localhost", address, 0, 0, "tcp", "", "") == 0
        assert store.put("k", b"v") == 0
        assert a.get("mc/default/k") == b"v"
        assert store.batch_is_exist(["k", "k" * 1005])[0] == 1


def command(cluster, *arguments, tenant="a"):
    file = cluster.files[tenant] if tenant else cluster.client_config().key_file
    where = ["--cluster", cluster.name, "--seeds", seeds_of(cluster)[0], "--key-file", str(file)]
    return CliRunner().invoke(app, [*arguments, *where])


def test_commands_work_for_a_tenant_or_require_the_cluster_key(cluster, b):
    assert command(cluster, "put", "shell", "value").exit_code == 0
    assert command(cluster, "get", "shell").stdout == "value"
    assert command(cluster, "exists", "shell", tenant="b").exit_code == 3
    assert command(cluster, "scan", "--prefix", "sh").stdout.split() == ["shell", "5"]
    traced = json.loads(command(cluster, "trace", "shell", "--json").stdout)
    assert (traced["key"], traced["found"], traced["events"]) == ("shell", True, [])
    assert [node["role"] for node in traced["nodes"]] == ["primary", "backup"]
    assert "'shell' is not there" in command(cluster, "trace", "shell", tenant="b").stdout
    assert command(cluster, "delete", "shell").exit_code == 0
    status = json.loads(command(cluster, "status", "--json").stdout)
    assert [node["state"] for node in status["nodes"]] == ["serving"] * 2
    assert [tenant["name"] for tenant in status["tenants"]] == ["a"]
    assert "guaranteed" in command(cluster, "status").stdout
    paths = json.loads(command(cluster, "doctor", "--json").stdout)["paths"]
    found = [(path["path"], path["why"], path["error"]) for path in paths]
    assert found == [("tcp", "the tenant is not trusted", "")] * 2
    cluster.files["reader"] = cluster.tenant_key("a", read_only=True)
    report = json.loads(command(cluster, "doctor", "--json", tenant="reader").stdout)
    states = {check["check"]: check["state"] for check in report["checks"]}
    assert (states["key"], "paths" in states, report["paths"]) == ("note", False, [])
    for name in ("top", "advise"):
        result = command(cluster, name)
        assert (result.exit_code, "needs the cluster's key" in result.stderr) == (2, True), name
