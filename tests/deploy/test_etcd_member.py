"""The members of the chart's etcd come back by themselves, and always require a password."""

import asyncio
import os
import shutil
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from p2pkv.config import EtcdConfig
from p2pkv.errors import AuthorityUnavailable
from p2pkv.etcd.client import EtcdClient
from p2pkv.etcd_member import admin, rules
from p2pkv.etcd_member.addresses import Address, is_empty
from p2pkv.testing.waiting import wait_for

ADDRESSES = [Address(f"127.0.0.{n}") for n in (2, 3, 4)]
ALL = (0, 1, 2)


def test_only_the_first_member_creates_a_cluster_and_only_if_all_are_empty():
    assert rules.may_create(0, {1, 2})
    assert not any(rules.may_create(0, empty) for empty in (set(), {1}, {2}))
    assert not any(rules.may_create(me, {*ALL}) for me in (1, 2))


def test_members_join_a_new_cluster_in_turn():
    assert [me for me in (1, 2) if rules.may_join(me, {0})] == [1]
    assert all(rules.may_join(me, {*ALL} - {me}) for me in ALL)


@pytest.mark.parametrize(
    ("listed", "empty", "lost"),
    [
        ({0, 1, 2}, {1}, False),
        ({0, 1, 2}, {1, 2}, True),
        ({0, 1}, {1}, True),
        ({0, 1}, {2}, False),
        ({0}, {1, 2}, False),
        (set(), {1}, False),
    ],
)
def test_a_cluster_is_lost_only_if_no_majority_can_return(listed, empty, lost):
    assert rules.is_lost(listed, empty) is lost


class Members:
    """Three real members, and one client that lives through all that happens to them."""

    def __init__(self, folder, run):
        self.folder, self.run, self.processes = folder, run, {}
        urls = tuple(address.client_url for address in ADDRESSES)
        config = EtcdConfig(endpoints=urls, user="p2pkv", password="b", total_timeout_s=120)
        self.client = EtcdClient(config)
        run(self.client.open())

    def start(self, *numbers):
        hosts = [address.host for address in ADDRESSES]
        environ = os.environ | {"ROOT_PASSWORD": "a", "NODES_PASSWORD": "b"}
        for n in numbers:
            own = [f"--host={hosts[n]}", f"--bind={hosts[n]}", f"--data={self.folder}/{n}"]
            command = [sys.executable, "-m", "p2pkv.etcd_member", *own, *hosts]
            self.processes[n] = subprocess.Popen(command, env=environ)

    def kill(self, *numbers):
        for n in numbers:
            process = self.processes.pop(n)
            children = psutil.Process(process.pid).children()
            process.kill()
            process.wait()
            wait_for(lambda children=children: not any(map(runs, children)), "etcd has ended")

    def wipe(self, *numbers):
        self.kill(*numbers)
        for n in numbers:
            shutil.rmtree(self.folder / str(n))
        self.start(*numbers)

    def wait_until_whole(self):
        for n, address in enumerate(ADDRESSES):
            url = address.client_url
            wait_for(lambda url=url: admin.is_healthy(url), f"member {n} serves")
            wait_for((self.folder / f"{n}/etcd/joined").exists, f"member {n} has joined")
        for address in ADDRESSES:
            wait_for(lambda a=address: refuses_strangers(a), "a password is required")

    def put(self):
        self.run(self.client.put(b"/p2pkv/a", b"b"))

    def has_value(self):
        self.wait_until_whole()
        return self.run(self.client.get(b"/p2pkv/a")) is not None


def runs(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1


def refuses_strangers(address):
    with pytest.raises(AuthorityUnavailable) as failure:
        admin.ask(f"{address.client_url}/v3/kv/range", {"key": "YQ=="})
    return "user name is empty" in str(failure.value)


@pytest.fixture
def members(tmp_path):
    with asyncio.Runner() as runner:
        members = Members(tmp_path, runner.run)
        members.start(*ALL)
        members.wait_until_whole()
        members.put()
        yield members
        runner.run(members.client.close())
        members.kill(*members.processes)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.isolated  # for the fixed ports; and all processes end with the test
class TestRealMembers:
    def test_the_first_member_loses_its_data_and_creates_no_second_cluster(self, members):
        members.wipe(0)
        assert members.has_value()
        assert not members.run(members.client.may_read(b"/other"))

    @pytest.mark.long
    @pytest.mark.parametrize("lost", [ALL, (0, 1), (1, 2)], ids=["all", "first", "last"])
    def test_a_majority_loses_its_data_and_a_client_logs_in_again(self, members, lost):
        members.wipe(*lost)
        assert not members.has_value()

    @pytest.mark.long
    def test_an_empty_member_waits_for_silent_ones(self, members):
        members.kill(1, 2)
        members.wipe(0)
        wait_for(lambda: is_empty(ADDRESSES[0]), "member 0 waits")
        members.start(1, 2)
        assert members.has_value()

    @pytest.mark.long
    def test_damaged_data_are_replaced(self, members):
        members.kill(1)
        for file in members.folder.glob("1/etcd/member/wal/*.wal"):
            file.write_bytes(b"damaged" * 100)
        members.start(1)
        assert members.has_value()
