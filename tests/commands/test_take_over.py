"""``p2pkv init --take-over`` and ``--revoke`` with real nodes and etcds.

tests/deploy/systemd/ has the scenarios in which hosts lose their power.
"""

import asyncio
import json
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from loopback_hosts import loopback_hosts, make_cluster

from p2pkv.cluster.etcd.terms import if_host_is_lost
from p2pkv.commands.hosts import own_etcd
from p2pkv.commands.output import UNREACHABLE, USAGE
from p2pkv.config import replace
from p2pkv.errors import P2PKVError
from p2pkv.server.lifecycle.term_exchange import TermExchange
from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

VALUES = {f"key-{n}": b"%d" % n for n in range(60)}
KILLED_AFTER = """
import os, pkgutil, runpy, sys
owner, name = sys.argv.pop(1).rsplit(".", 1)
owner = pkgutil.resolve_name("p2pkv.commands.hosts." + owner)
step = getattr(owner, name)
setattr(owner, name, lambda *a, **k: (step(*a, **k), os.kill(os.getpid(), 9)))
runpy.run_module("p2pkv", run_name="__main__")
"""
IN_STEP = """
import os, pathlib, runpy, sys
from p2pkv.commands.hosts import taking_over
from p2pkv.testing.waiting import wait_for
folder, tell = pathlib.Path(sys.argv.pop(1)), taking_over._notify_founders
def meet(place):
    (folder / f"{place}.{os.getpid()}").touch()
    wait_for(lambda: len(list(folder.glob(f"{place}.*"))) == 2, "the rival", timeout_s=120)
def tell_together(*arguments):
    meet("before")
    try:
        return tell(*arguments)
    finally:
        meet("after")
taking_over._notify_founders = tell_together
runpy.run_module("p2pkv", run_name="__main__")
"""
"""Two commands tell the nodes their terms at once, and neither has started its etcd by then."""


def assert_whole(client, values=VALUES):
    assert client.batch_get(values) == list(values.values())
    client.batch_put({f"new-{key}": value for key, value in VALUES.items()})


def test_a_take_over_moves_etcd_back_and_forth_and_requires_etcds_key(tmp_path):
    with loopback_hosts(tmp_path, 3) as (first, second, newcomer):
        make_cluster(first, second)
        as_engine = TermExchange(replace(first.config, **{"etcd.key_file": first.config.key_file}))
        forged = first.term.taken_over("f", "https://127.0.0.1:1", {}).taken_over("f", "", {})
        place = f"tcp://{first.address}:{first.config.control_port}"
        assert "different key for etcd" in asyncio.run(as_engine.ask([place], forged, 60))[place]

        def is_spared_the_peers():
            asked = TermExchange(second.config).ask([place], second.term, 60)
            report = asyncio.run(asked)[place]
            return report.is_as_noted and len(report.peers.voters) == 2

        wait_for(is_spared_the_peers, "the answer leaves out what the host has noted")

        nodes = [first.process(), second.process()]
        with second.client() as client:
            client.batch_put(VALUES)
            for number, heir in enumerate((second, first), 1):
                (url,) = json.loads(heir.run("init", "--take-over", "--json"))["etcd_endpoints"]
                assert url.startswith(f"https://{heir.address}:")
                assert "etcd now runs on this host" in heir.last_stderr
                assert "dead" not in heir.last_stderr
                assert first.term == second.term
                assert (first.term.number, first.term.url) == (number, url)
                assert_whole(client)
        assert all(node.alive for node in nodes)

        first.send(signal.SIGKILL)
        second.run("init")
        way_out = if_host_is_lost(url)
        assert way_out in second.last_stderr
        before = second.files()
        assert way_out in second.run("init", "--memory=32MiB", code=UNREACHABLE)
        assert way_out in second.run("leave", code=UNREACHABLE)
        assert second.files() == before
        assert nodes[1].alive
        said = newcomer.run("join", first.ticket, *newcomer.options, code=UNREACHABLE)
        assert "writes a current ticket" in said


@pytest.mark.long
def test_a_second_run_completes_a_killed_take_over(tmp_path):
    steps = ["own_etcd.new_url", "taking_over._notify_founders", "own_etcd.write_settings"]
    steps += ["taking_over._begin_term", "services.BackgroundServices.start_etcd"]
    steps += ["taking_over._settle"]
    with loopback_hosts(tmp_path, 2) as hosts:
        make_cluster(*hosts)
        with hosts[0].client() as client:
            client.batch_put(VALUES)
            for number, step in enumerate(steps, 1):
                heir = hosts[number % 2]
                heir.run("init", "--take-over", program=("-c", KILLED_AFTER, step), code=-9)
                heir.run("init", "--take-over")
                assert hosts[0].term.url.startswith(f"https://{heir.address}:")
                assert_whole(client)
        before = heir.files()
        heir.run("init", "--take-over")
        assert heir.files() == before

        etcd = heir.process("p2pkv-etcd")
        heir.stop_node()
        assert "restarting: wait" in hosts[1].run("init", "--take-over", code=USAGE)
        for note in ("etcd-term", "peers"):
            (heir.folder / note).unlink()
        heir.run("init")
        assert etcd.alive


@pytest.mark.long
def test_one_of_two_concurrent_take_overs_wins_and_an_old_ticket_still_works(tmp_path):
    with loopback_hosts(tmp_path, 4) as (first, *rivals, newcomer):
        make_cluster(first, *rivals)
        with first.client() as client, ThreadPoolExecutor() as pool:
            client.batch_put(VALUES)
            in_step = {"program": ("-c", IN_STEP, str(tmp_path)), "code": None}
            said = list(pool.map(lambda host: host.run("init", "--take-over", **in_step), rivals))
            assert sum("another take-over has won" in text for text in said) == 1, said
            assert all(first.term.url in text or "is in cluster" in text for text in said), said
            newcomer.run("join", first.ticket, *newcomer.options)
            assert all(host.term == first.term for host in (*rivals, newcomer))
            assert_whole(client)


@pytest.mark.long
def test_a_paused_former_etcd_host_rejoins_and_serves_no_deleted_value(tmp_path):
    with loopback_hosts(tmp_path, 2, variables={}) as (first, heir):
        make_cluster(first, heir)
        wait_for(lambda: " 0 moving" in heir.run("status", code=None), "calm", timeout_s=120)
        with first.client() as there, heir.client() as here:
            there.batch_put(VALUES, write_once=True)
            places = zip(VALUES, there.locate(VALUES), strict=True)
            kept = {key: VALUES[key] for key, at in places if at.member.node == heir.node_id}
            assert 0 < len(kept) < len(VALUES)
            first.send(signal.SIGSTOP)

            before = heir.files()
            assert "only 1 of 2 nodes respond" in heir.run("init", "--take-over", code=USAGE)
            assert heir.files() == before
            killed = ("-c", KILLED_AFTER, "services.BackgroundServices.start_etcd")
            heir.run("init", "--take-over", "--yes", program=killed, code=-9)
            assert_whole(here, kept)
            heir.run("init", "--take-over")
            assert f"only they held are lost: {first.node_id}." in heir.last_stderr
            here.batch_delete(VALUES.keys() - kept.keys())

            first.send(signal.SIGCONT)
            view = own_etcd.await_view(heir.config, 120, lambda view: len(view.nodes) == 2)
            assert first.node_id in view.nodes
            assert there.batch_get(VALUES) == [kept.get(key) for key in VALUES]


@pytest.mark.long
def test_a_ticket_is_revoked_after_a_take_over_and_the_values_stay(tmp_path):
    with loopback_hosts(tmp_path, 2, variables={}) as (first, heir):
        make_cluster(first, heir)
        heir.run("init", "--take-over")
        term = heir.term
        leaked = {"etcd.endpoints": term.url}
        for field, name in (("etcd.cert_file", "etcd.crt"), ("etcd.key_file", "etcd.key")):
            leaked[field] = shutil.copy(first.folder / name, str(tmp_path))
        assert own_etcd.read_cluster(replace(first.config, **leaked)).nodes
        with first.client() as client:
            client.batch_put(VALUES)
            assert "on the host of" in first.run("init", "--revoke", code=USAGE)
            heir.run("init", "--revoke")
            first.run("join", heir.ticket, "--renew")
            heir.run("init")
            assert first.term == heir.term == term
            with pytest.raises(P2PKVError):
                own_etcd.read_cluster(replace(first.config, **leaked))
            first.run("init", "--take-over")
            assert_whole(client)
