"""The chart's wait_for_records.py, with real nodes and a real etcd."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from clusters import Cluster

from p2pkv.testing.etcd import empty

SCRIPT = Path(__file__).parents[2] / "deploy/helm/p2pkv/files/wait_for_records.py"


@contextmanager
def waiting(cluster, *dead):
    where = {"P2PKV_CLUSTER": cluster.name, "P2PKV_ETCD__ENDPOINTS": cluster.etcd.endpoints[0]}
    command = [sys.executable, SCRIPT, *dead]
    with subprocess.Popen(
        command, env=os.environ | where, stdout=subprocess.PIPE, text=True
    ) as run:
        try:
            yield run
        finally:
            run.kill()


@pytest.mark.processes
@pytest.mark.long
def test_records_restored_after_an_earlier_etcd_loss_do_not_end_the_wait(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with Cluster(1, bucket_count=8) as cluster:
        empty(cluster.etcd)
        with waiting(cluster, "other") as script:
            assert script.wait() == 0
            assert "the cluster had no such node" in script.stdout.read()
        cluster.etcd.members[0].kill()
        with waiting(cluster) as script:
            assert script.stdout.readline().startswith("waiting: ")
