"""The cores and sockets that a node uses."""

import os
from pathlib import Path

import pytest

from p2pkv.config import NodeConfig
from p2pkv.host.cores import sockets_to_use, usable_cores
from p2pkv.server.requests.listeners import thread_count
from p2pkv.store.arena import Arena


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture(autouse=True)
def sixteen_cores(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(16)))


V1 = {"self/cgroup": "3:cpu,cpuacct:/pod\n", "cpu/cpu.cfs_period_us": "100\n"}
V2 = {"self/cgroup": "0::/pod/node\n", "pod/node/cpu.max": "max 100\n"}


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, 16),
        (V2, 16),
        (V2 | {"pod/cpu.max": "250 100\n"}, 3),
        (V1 | {"cpu/cpu.cfs_quota_us": "-1\n"}, 16),
        (V1 | {"cpu/cpu.cfs_quota_us": "50\n"}, 1),
    ],
)
def test_the_tightest_quota_limits_the_cores(tmp_path, files, cores):
    write(tmp_path, files)
    assert usable_cores(tmp_path, tmp_path) == cores


def test_the_thread_count_follows_the_cores_within_the_configured_bounds():
    def threads(cores, **settings):
        return thread_count(NodeConfig(node_id="n", **settings), cores)

    assert [threads(cores) for cores in (1, 2, 4, 128)] == [1, 1, 3, 8]
    assert [threads(4, read_threads=least) for least in (0, 2, 16)] == [0, 3, 16]
    assert threads(128, read_threads_max=1) == 1


@pytest.mark.parametrize(("policy", "sockets"), [("default", {0, 1}), ("bind:1", set())])
def test_memory_uses_the_numa_nodes_of_our_cores_unless_a_policy_is_set(tmp_path, policy, sockets):
    nodes = dict.fromkeys(("node0/cpu0", "node1/cpu8", "node2/cpu16", "node3/cpulist"), "")
    write(tmp_path, nodes | {"self/numa_maps": f"400000 {policy} file=/python\n"})
    assert sockets_to_use(tmp_path, tmp_path) == sockets


def test_the_kernel_interleaves_an_arena(monkeypatch, caplog):
    monkeypatch.setattr("p2pkv.store.arena.sockets_to_use", lambda: {0, 1})
    with Arena.create(4 << 20, tuned=True) as arena:
        if "not permitted" in caplog.text or "not implemented" in caplog.text:
            pytest.skip("this kernel or container allows no memory policy")
        assert f"{arena.address:x} interleave:0" in Path("/proc/self/numa_maps").read_text()
