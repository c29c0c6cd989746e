"""``p2pkv init --take-over`` while some nodes or all are stopped, with real disks and etcds."""

import signal
from pathlib import Path

import pytest
from loopback_hosts import loopback_hosts, make_cluster

from p2pkv.commands import survey
from p2pkv.commands.hosts import own_etcd, settings
from p2pkv.commands.output import USAGE
from p2pkv.protocol import tenants
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]

BLOCKS = {f"block-{n}": b"%04d" % n * 1024 for n in range(80)}
PLAIN = {f"plain-{n}": b"old" * 1024 for n in range(40)}


def as_operator(host, change):
    return survey.change(settings.as_operator(host.config), change)


def change_tenants(host, change, *arguments):
    return as_operator(host, lambda etcd: etcd.change_tenants(lambda t: change(t, *arguments)))


def fill_cluster(hosts, copies):
    """Returns the node of each key."""
    first = hosts[0]
    for host in hosts:
        disk = {"PATH": f"{host.folder}-disk", "LIMIT": "32MiB", "WRITES_PER_DAY": "0"}
        host.variables |= {f"P2PKV_DISK_{name}": value for name, value in disk.items()}
    make_cluster(*hosts)
    as_operator(first, lambda etcd: etcd.set_replication_factor(copies))

    def has_copies(view):
        return all(len(found.record.in_sync) == copies for found in view.buckets.values())

    assert has_copies(own_etcd.await_view(first.config, 120, has_copies))
    wait_for(lambda: " 0 moving" in first.run("status", code=None), "calm", timeout_s=120)
    with first.client() as client:
        client.batch_put(BLOCKS, write_once=True)
        client.batch_put(PLAIN)
        keys = [*BLOCKS, *PLAIN]
        return {key: at.member.node for key, at in zip(keys, client.locate(keys), strict=True)}


def await_exactly(client, wanted):
    def has_all():
        keys = [*BLOCKS, *PLAIN]
        found = {k: v for k, v in zip(keys, client.batch_get(keys), strict=True) if v is not None}
        assert not [key for key in found if found[key] != wanted.get(key)]
        return found == wanted

    wait_for(has_all, "the blocks are back", timeout_s=60)


def test_a_cluster_that_was_shut_down_comes_back_without_its_first_host(tmp_path):
    with loopback_hosts(tmp_path, 3, variables={}) as hosts:
        first, heir, late = hosts
        fill_cluster(hosts, copies=2)
        change_tenants(first, tenants.added, "stays", b"11111")
        known_to_heir = change_tenants(first, tenants.added, "goes", b"22222")
        deleted = list(BLOCKS)[:30]
        with first.client() as client:
            client.batch_delete(deleted[:15])
            client.batch_put(PLAIN)  # This tells the backups that the deletes are committed.
            heir.stop_node()
            change_tenants(first, tenants.without, "goes")
            known_to_late = change_tenants(first, tenants.added, "new", b"33333")
            client.batch_put(dict.fromkeys(PLAIN, b"new"))
        late.stop_node()
        first.send(signal.SIGKILL)

        heir.run("init", "--take-over", "--yes")
        view = own_etcd.read_cluster(heir.config)
        assert (view.tenants, view.replication_factor) == (known_to_heir, 2)
        with heir.client() as client:
            client.batch_delete(deleted[15:])
            late.run("init")
            assert own_etcd.read_cluster(heir.config).tenants == known_to_late
            await_exactly(client, {key: BLOCKS[key] for key in BLOCKS if key not in deleted})


def test_a_node_that_has_stopped_before_the_take_over_keeps_its_blocks(tmp_path):
    with loopback_hosts(tmp_path, 3, variables={}) as hosts:
        first, heir, running = hosts
        nodes = fill_cluster(hosts, copies=1)
        assert len(set(nodes.values())) == 3
        with running.client() as client:
            client.batch_delete([key for key in PLAIN if nodes[key] == running.node_id])
            first.send(signal.SIGKILL)
            heir.stop_node()
            said = " ".join(heir.run("init", code=None).split())
            assert f"etcd's host {first.address} is lost, run `p2pkv init --take-over`" in said

            heir.run("init", "--take-over", "--yes")
            await_exactly(client, {k: BLOCKS[k] for k in BLOCKS if nodes[k] != first.node_id})


def test_a_take_over_requires_yes_if_a_node_cannot_write_its_local_metadata(tmp_path):
    with loopback_hosts(tmp_path, 2) as (first, heir):
        make_cluster(first, heir)
        obstacles = [first.folder / "etcd-term", first.folder / "peers"]
        first.send(signal.SIGSTOP)
        for path in obstacles:
            path.unlink(missing_ok=True)
            path.mkdir()
        first.send(signal.SIGCONT)
        try:
            wait_for(lambda: "cannot write" in Path(first.process().log).read_text(), "the warning")
            with heir.client() as client:
                client.batch_put(PLAIN)
                assert "pass --yes" in heir.run("init", "--take-over", code=USAGE)
                heir.run("init", "--take-over", "--yes")
                first.stop_node()
                for path in obstacles:
                    path.rmdir()
                first.run("join", heir.ticket)
                await_exactly(client, PLAIN)
        finally:
            for path in filter(Path.is_dir, obstacles):
                path.rmdir()
