"""What ``status`` and ``doctor`` say about the etcd of ``p2pkv init``, with real nodes."""

import json
import signal

import pytest
from loopback_hosts import PATIENT, loopback_hosts, make_cluster

from p2pkv.commands.output import FAILED, UNREACHABLE
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


def await_status(host, text):
    def says_it():
        host.run("status", code=None)
        return text in host.last_stdout

    wait_for(says_it, f"status says {text!r}", timeout_s=60)


def failed_checks(host, *options):
    host.run("doctor", "--json", "--no-measure", *options, code=FAILED)
    return str([c for c in json.loads(host.last_stdout)["checks"] if c["state"] == "failed"])


@pytest.mark.long
def test_status_names_a_take_over_blocker_a_deregistered_node_and_etcds_host(tmp_path):
    variables = PATIENT | {"P2PKV_ETCD__SESSION_TTL_S": "4"}
    with loopback_hosts(tmp_path, 2, variables) as (first, second):
        make_cluster(first, second)
        first.variables = second.variables = {}  # Settings for etcd would hide the host's file.
        notes = second.folder / "peers"
        wait_for(notes.exists, "the node notes its peers")
        second.send(signal.SIGSTOP)
        notes.unlink()
        notes.mkdir()
        second.send(signal.SIGCONT)
        await_status(first, f"warning: {second.node_id} would block a take-over")
        assert f"etcd: {first.config.etcd.endpoints[0]} (on {first.config.host})" in (
            first.last_stdout
        )
        notes.rmdir()

        first.run("init", "--revoke")
        first.run("init")
        shut_out = f"{second.node_id} is running but has lost its etcd registration"
        await_status(first, f"error: {shut_out}")
        assert shut_out in failed_checks(first)
        await_status(second, f"error: {shut_out}")

        for host in (first, second):
            host.send(signal.SIGKILL)
        way_out = f"etcd's host {first.address} is lost, run `p2pkv init --take-over`"
        assert way_out in second.run("status", "--timeout=0.5", code=UNREACHABLE)
        assert way_out in second.last_stdout.splitlines()[0]
        assert way_out in failed_checks(second, "--timeout=0.5")
