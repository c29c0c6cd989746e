"""What an engine leaves of its settings in the cluster, and what it says of other engines'."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
import pytest
from clusters import Cluster
from keyside import NEW, key_file
from msgspec.structs import replace
from vllmside import FINGERPRINT

from p2pkv import Client
from p2pkv.adapters.fingerprint import announcing
from p2pkv.adapters.fingerprint.announcing import RECORDS, SETTINGS, SETTINGS_RECORDS, Announcer
from p2pkv.adapters.fingerprint.settings import digest_of, flatten
from p2pkv.adapters.keys import Fingerprint
from p2pkv.etcd_server import EtcdCluster

WORD = "made-up-4711"
PLUGIN = {"audit": {"dsn": f"svc:{WORD}@db", "pwd": WORD, "headers": [f"Cookie: s={WORD}"]}}


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    key = key_file(tmp_path_factory.mktemp("keys") / "key", NEW)
    with Cluster(1, etcd=etcd, key_file=key) as cluster:
        cluster.files = [cluster.add_tenant("team"), cluster.tenant_key("team", read_only=True)]
        yield cluster


def client_with(cluster: Cluster, key: object) -> Client:
    seeds = tuple(record.control[0] for record in cluster.view().nodes.values())
    config = cluster.client_config(timeout_s=60.0)
    return Client.from_config(replace(config, etcd=None, seeds=seeds, key_file=str(key)))


@pytest.fixture
def kv(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Client]:
    monkeypatch.setattr(announcing, "TIMEOUT_S", 60.0)
    monkeypatch.setattr(announcing, "RENEW_S", 3600.0)
    caplog.set_level(logging.INFO, "p2pkv.adapters.fingerprint.announcing")
    with client_with(cluster, cluster.files[0]) as kv:
        kv.delete_range("kv-")
        yield kv


def engine(epsilon: float = 1e-5, **more: object) -> tuple[Fingerprint, dict[str, str]]:
    settings = flatten({"model": {"epsilon": epsilon, "note": WORD}, **more}, [])
    return replace(FINGERPRINT, extra=((SETTINGS, digest_of(settings)),)), settings


@contextmanager
def started(
    kv: Client, fingerprint: Fingerprint, settings: dict[str, str], group: int | None = None
) -> Iterator[Announcer]:
    announcer = Announcer(kv)
    try:
        announcer.announce(fingerprint, settings, blocks_per_group=group)
        yield announcer
    finally:
        assert announcer.close(60.0)


def reasons(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Returns why blocks are not shared, from each warning."""
    records = (r for r in caplog.records if r.name == announcing.log.name)
    warnings = (r.getMessage() for r in records if r.levelno >= logging.WARNING)
    return [w.partition("not shared: ")[2].removesuffix(f". {announcing.ADVICE}") for w in warnings]


def test_a_password_is_neither_stored_nor_logged(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with started(kv, *engine(additional_config=PLUGIN)), started(kv, *engine()):
        assert reasons(caplog) == ["additional_config.audit: not set here, set there"]
    assert "harmless_settings" in caplog.text
    assert WORD not in caplog.text + repr([(key, bytes(value)) for key, value in kv.scan("kv-")])


def test_plaintext_settings_of_version_0_3_are_compared_without_logging_secrets(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    old, texts = engine(1e-3, additional_config=PLUGIN, environment={"ADMIN_PWD": WORD})
    kv.put(RECORDS + old.digest(), msgspec.json.encode(old))
    kv.put(SETTINGS_RECORDS + digest_of(texts), msgspec.json.encode(texts))
    new, settings = engine(additional_config=PLUGIN, environment={"ADMIN_PWD": "another"})
    with started(kv, new, settings):
        assert reasons(caplog) == [
            "environment.ADMIN_PWD: set to different values; model.epsilon: 1e-05, not 0.001"
        ]
    assert WORD not in caplog.text
    assert not kv.exists(SETTINGS_RECORDS + digest_of(settings)), "0.3 would compare its texts"


def test_blocks_per_group_is_compared_and_changes_no_record_of_version_0_5(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    def older_records() -> list[tuple[bytes, bytes]]:
        return sorted([*kv.scan(RECORDS), *kv.scan(SETTINGS_RECORDS)])

    with started(kv, *engine()):
        before = older_records()
    with started(kv, *engine(), 64), started(kv, *engine(), 64):
        assert reasons(caplog) == []
    with started(kv, *engine(), 8):
        assert reasons(caplog) == [f"blocks_per_group: 8, not 64. {announcing.GROUP_ADVICE}"]
    assert older_records() == before


def test_a_read_only_engine_logs_each_fingerprint_difference_once(
    cluster: Cluster, kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with started(kv, *engine()):
        pass
    with client_with(cluster, cluster.files[1]) as ro, started(ro, *engine(1e-3)) as reader:
        assert reasons(caplog) == ["model.epsilon: 0.001, not 1e-05"]
        assert "is not on record: this engine's key is read-only" in caplog.text
        with started(kv, *engine(1e-2)):  # It starts later, and cannot see the reader.
            caplog.clear()
        reader._renew()
        reader._renew()
        assert reasons(caplog) == ["model.epsilon: 0.001, not 0.01"]
        with started(kv, *engine(1e-3)):
            reader._read = None  # Once its fingerprint is on record, it asks no node for more.
            reader._renew()
