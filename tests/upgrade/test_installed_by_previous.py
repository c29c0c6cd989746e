"""Hosts that the previous release has installed can move their etcd once they are upgraded."""

import os
from pathlib import Path

import pytest
from loopback_hosts import loopback_hosts, make_cluster

from p2pkv.commands.output import USAGE

PREVIOUS = os.environ.get("P2PKV_TEST_PREVIOUS", "")
HAS_INIT = PREVIOUS and Path(PREVIOUS, "p2pkv/commands/hosts").exists()
HAS_TAKE_OVER = HAS_INIT and Path(PREVIOUS, "p2pkv/commands/hosts/taking_over.py").exists()

pytestmark = [
    pytest.mark.upgrade,
    pytest.mark.skipif(not HAS_INIT, reason="scripts/test-upgrade brings a release with `init`"),
]


@pytest.mark.timeout(600)
def test_a_take_over_works_after_an_upgrade_and_is_refused_while_a_node_is_too_old(tmp_path):
    values = {f"key-{n}": b"%d" % n for n in range(60)}
    with loopback_hosts(tmp_path, 2) as (first, heir):
        first.variables["PYTHONPATH"] = heir.variables["PYTHONPATH"] = PREVIOUS
        make_cluster(first, heir)
        del first.variables["PYTHONPATH"], heir.variables["PYTHONPATH"]
        with heir.client() as client:
            client.batch_put(values)
            heir.stop_node()
            heir.run("join", first.ticket)
            if not HAS_TAKE_OVER:
                before = heir.files()
                assert "too old" in heir.run("init", "--take-over", code=USAGE)
                assert heir.files() == before
                first.stop_node()
                first.run("init")
            heir.run("init", "--take-over")
            first.run("leave")
            assert client.batch_get(values) == list(values.values())
