"""The copy of the tenants' record that a node has on its host."""

import os

import pytest

from p2pkv.config import NodeConfig, build
from p2pkv.protocol import tenants
from p2pkv.server.background import revocations

CONFIG = build(NodeConfig, {"cluster": "c", "node_id": "n0"})
RECORD = tenants.added(tenants.Tenants(), "a", bytes(5), **tenants.accepting(7))


@pytest.fixture(autouse=True)
def _host(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(revocations, "SHM_DIRECTORY", str(tmp_path / "shm"))


@pytest.mark.parametrize("has_state", [True, False])
def test_a_saved_tenant_record_is_found_only_by_its_cluster_and_user(
    tmp_path, monkeypatch, has_state
):
    if not has_state:
        (tmp_path / "state").touch()
    revocations.save(CONFIG, "f1", RECORD)
    assert (tmp_path / "shm").exists() != has_state
    assert (revocations.saved("c", "f1"), revocations.saved("c", "f2")) == ([RECORD], [])
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert revocations.saved("c", "f1") == []


def test_an_empty_tenant_record_file_is_ignored(tmp_path):
    revocations.save(CONFIG, "f1", RECORD)
    (path,) = (tmp_path / "state" / "p2pkv" / "c").iterdir()
    path.write_bytes(b"")
    assert revocations.saved("c", "f1") == []
