"""What an operator reads in an engine's log, while the cluster comes, goes and comes again."""

from __future__ import annotations

import logging
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from clusters import Cluster
from vllmside import FINGERPRINT

from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.fingerprint import announcing
from p2pkv.adapters.options import ClusterOptions
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

LOG = logs.logger("p2pkv.adapters.test")
RECORD = announcing.RECORDS + FINGERPRINT.digest()
KEYS = [f"k{i}" for i in range(32)]
EAGER = {"open_first_s": 0.1, "open_last_s": 0.3}


@contextmanager
def up() -> Iterator[None]:
    def p2pkv(arguments: str) -> None:
        command = [sys.executable, "-m", "p2pkv.cli", *arguments.split(), "--cluster", "engine-log"]
        subprocess.run(command, check=True, timeout=120)

    p2pkv("up --nodes 1 --memory 32MiB --bucket-count 16 --detach")
    try:
        yield
    finally:
        p2pkv("down")


def works(cache: Cache) -> bool:
    cache.store(KEYS, [b"block"] * len(KEYS))
    return cache.match(KEYS) == len(KEYS)


@pytest.mark.long
def test_an_engine_reconnects_to_a_cluster_that_p2pkv_up_recreates(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    request: pytest.FixtureRequest,
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(announcing, "RENEW_S", 3600.0)
    caplog.set_level(logging.INFO, "p2pkv")
    with up():
        cache = ClusterOptions.read({"cluster": "engine-log", "cache": EAGER}).open(LOG)
        request.addfinalizer(cache.close)
        cache.announce(FINGERPRINT)
        wait_for(lambda: works(cache), "nothing is found")
    assert "(from the cluster that `p2pkv up` runs here) is reached" in caplog.text
    assert "p2pkv: found " in caplog.text
    caplog.clear()
    wait_for(lambda: not works(cache) and "are still misses" in caplog.text, "nothing is told")
    assert "is unresponsive; its keys miss" in caplog.text
    with up():
        wait_for(
            lambda: "responded to a probe" in caplog.text, "probes do not find the new cluster"
        )
        wait_for(lambda: works(cache), "nothing is found in the new cluster")
        wait_for(lambda: cache.exists([RECORD]) == [True], "the record is not written again")
        wait_for(lambda: not cache.figures()["peers_refused"], "a breaker stays open")


def test_an_engine_started_before_its_cluster_logs_the_contact_and_writes_its_record(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(announcing, "TIMEOUT_S", 0.5)
    monkeypatch.setattr(announcing, "RENEW_S", 0.3)
    caplog.set_level(logging.INFO, "p2pkv")
    with Cluster(0, etcd=etcd, memory_limit_bytes=1 << 20) as cluster:
        where = {"cluster": cluster.name, "etcd_endpoints": list(etcd.endpoints)}
        options = ClusterOptions.read({**where, "connect_timeout_s": 0, "cache": EAGER})
        with options.open(LOG) as cache:
            cache.announce(FINGERPRINT)
            assert "is not reached; all lookups miss until it responds" in caplog.text
            cluster.add_node("n0")
            wait_for(
                lambda: "p2pkv: the cluster responded to a probe" in caplog.text, "it is not told"
            )
            wait_for(lambda: cache.client.delete(RECORD), "no record is written")
            wait_for(lambda: cache.client.exists(RECORD), "a lost record is not written again")
        with cluster.client() as kv:
            block = kv[RECORD]  # as small: evicting the record would make no room for a large one
            for batch in range(40):
                kv.batch_put({f"block{batch}.{i}": block for i in range(400)})
            assert not kv.exists("block0.0")
            assert kv.exists(RECORD), "the record outlives the engine, and its blocks"
