"""A second ``p2pkv init``, and ``leave``, while etcd changes or fails. Real nodes run here."""

import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from loopback_hosts import loopback_hosts, make_cluster

from p2pkv.commands.hosts import own_etcd, settings, ticket
from p2pkv.commands.output import FAILED, UNREACHABLE
from p2pkv.etcd_server import find_etcd
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

VALUES = {f"key-{n}": bytes([n]) * (32 << 10) for n in range(60)}


def certified_address(host):
    """Returns etcd's address in the ticket, after checking its certificate as etcdctl does."""
    place = urlsplit(ticket.read_ticket(host.ticket).settings["etcd.endpoints"])
    etcd = host.config.etcd
    context = ssl.create_default_context(cafile=etcd.ca_file)
    context.load_cert_chain(etcd.cert_file, etcd.key_file)
    with socket.create_connection((place.hostname, place.port), 60) as connection:
        context.wrap_socket(connection, server_hostname=place.hostname).close()
    return place.hostname


def fill(host):
    with host.client() as client:
        client.batch_put(VALUES)


def assert_whole(host):
    with host.client() as client:
        assert client.batch_get(VALUES) == list(VALUES.values())


def kill_etcd(host):
    os.kill(host.process("p2pkv-etcd").pid, signal.SIGKILL)
    wait_for(lambda: not host.process("p2pkv-etcd").alive, "etcd's end")


def test_init_updates_etcds_address_and_binary_and_a_broken_etcd_stops_no_node(tmp_path):
    with loopback_hosts(tmp_path, 2) as (host, other):
        former, program = tmp_path / "former-etcd", tmp_path / "etcd"
        former.symlink_to(find_etcd())
        host.variables["P2PKV_ETCD"] = str(former)
        make_cluster(host)
        fill(host)
        host.variables["P2PKV_ETCD"] = str(former.rename(program))
        host.run("init", f"--address={other.address}")
        assert certified_address(host) == other.address
        assert_whole(host)

        node = host.process()
        kill_etcd(host)
        with (host.folder / "etcd.env").open("a") as file:
            file.write("ETCD_SNAPSHOT_COUNT=many\n")
        assert "--take-over" in host.run("init", "--memory=32MiB", code=UNREACHABLE)
        assert node.alive


@pytest.mark.long
def test_values_outlive_changes_with_a_bad_address_and_a_bad_empty_or_full_etcd(tmp_path):
    with loopback_hosts(tmp_path, 3, variables={}) as (host, second, other):
        make_cluster(host, second)
        fill(host)
        with socket.create_server((other.address, host.config.control_port)):
            assert "previous settings" in host.run(
                "init", f"--address={other.address}", code=FAILED
            )
        assert certified_address(host) == host.address
        assert second.term == host.term

        bad = tmp_path / "etcd"
        bad.write_text("#!/bin/sh\necho etcd Version: 3.6.14\n")
        bad.chmod(0o755)
        host.variables["P2PKV_ETCD"] = str(bad)
        assert "Rolled back to" in host.run("init", code=FAILED)
        del host.variables["P2PKV_ETCD"]
        assert_whole(host)

        kill_etcd(host)
        shutil.rmtree(host.folder / "state/p2pkv-etcd/member")
        host.run("init", "--memory=32MiB")
        assert_whole(host)

        node = host.process()
        kill_etcd(host)
        with (host.folder / "etcd.env").open("a") as file:
            file.write("ETCD_QUOTA_BACKEND_BYTES=1\n")
        assert "space" in host.run("init", "--memory=48MiB", code=UNREACHABLE)
        assert node.alive


@pytest.mark.long
def test_a_node_whose_output_is_on_a_full_disk_serves_its_kept_memory(tmp_path):
    with loopback_hosts(tmp_path, 1) as (host,), open("/dev/full", "wb") as full:
        make_cluster(host)
        fill(host)
        host.stop_node()
        environ = os.environ | settings.read_variables(host.folder / "p2pkv.env")
        command = [sys.executable, "-m", "p2pkv", "node", "--json"]
        with subprocess.Popen(command, env=environ, stdout=full, stderr=full) as node:
            try:
                own_etcd.await_view(host.config, 60, lambda view: bool(view.nodes))
                assert_whole(host)
            finally:
                node.terminate()


@pytest.mark.long
def test_a_host_goes_on_leaving_during_a_take_over(tmp_path):
    with loopback_hosts(tmp_path, 3) as (first, heir, leaver), ThreadPoolExecutor() as pool:
        leaver.variables["P2PKV_MOVE_BYTES_PER_S"] = "16KiB"
        make_cluster(first, heir, leaver)
        fill(heir)
        leaving = pool.submit(leaver.run, "leave")
        own_etcd.await_view(heir.config, 60, lambda view: view.nodes[leaver.node_id].draining)
        heir.run("init", "--take-over")
        assert leaver.node_id in heir.term.founders
        assert certified_address(heir) == heir.address
        leaving.result()
        assert_whole(heir)
