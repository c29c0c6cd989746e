"""An engine registers a node's memory at a pace that spares the host, and over its restarts."""

import mmap
import os
import secrets
import time
from types import SimpleNamespace

import msgspec
import pytest
from fakecuda import FakeCuda

from p2pkv.calls.tensors import cuda, gpu_arena, registrar, staging
from p2pkv.config import NodeConfig, build
from p2pkv.host import mapping_locks
from p2pkv.protocol.arena_layout import BEHIND
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.store import kept_memory
from p2pkv.store.recovery import Lineage
from p2pkv.store.store import Store
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.shared_memory import SharedArena

STEP, STEPS = 256 << 10, 4
MEMORY = STEP * STEPS


class Host:
    """A node's memory with the store in it, and one rank whose clock only the driver advances."""

    def __init__(self, gpu):
        self.gpu, self.cluster, self.boot = gpu, f"test-{secrets.token_hex(4)}", 0
        self.mappings = []
        self.rank = self.new_rank()

    def new_rank(self):
        client = SimpleNamespace(_ops=SimpleNamespace(memory=SimpleNamespace(rdma_register=None)))
        holds = self.gpu.library.costs.holds_s
        rank = registrar.ArenaRegistrar(client, 0, MEMORY, lambda: sum(holds))
        rank.mappings = lambda: list(self.mappings)
        return rank

    def start_node(self, memory=MEMORY, node_id="n"):
        fields = {"cluster": self.cluster, "node_id": node_id, "on_stop": "keep", "prefault": True}
        config = msgspec.structs.replace(build(NodeConfig, fields), memory_limit_bytes=memory)
        self.warm_restart, self.boot = WarmRestart(config, "id"), self.boot + 1
        self.arena = self.warm_restart.open_arena(None)
        with self.warm_restart.earlier() as earlier:
            limits = {"bucket_count": 1, "metadata_limit_bytes": MEMORY}
            self.store = Store(
                self.arena, earlier=earlier, lineage=lambda: Lineage("", 0), **limits
            )

    def stop_node(self, keeps=True):
        if keeps:
            self.warm_restart.freeze(self.store, self.boot)
            self.warm_restart.list_values(self.store, 0)
        self.store.close()
        self.warm_restart.close()
        self.mappings.clear()

    def connect(self):
        self.mappings = [SharedArena.open(str(self.arena.path), self.arena.size, self.arena.proof)]
        assert self.mappings[0].hold(self.boot)

    def work(self):
        """Makes all steps that are due. Returns how many have registered, and unregistered."""
        self.gpu.log.clear()
        list(iter(self.rank.step, None))
        calls = [line.split()[0] for line in self.gpu.log]
        return calls.count("register"), calls.count("unregister")

    def share(self):
        """Returns the part of the time that the rank's last step takes, given its rest."""
        held_s = self.gpu.library.costs.holds_s[-1]
        return held_s / (held_s + self.rank.pace.rest_s())


@pytest.fixture
def host(monkeypatch):
    monkeypatch.setattr(registrar, "STEP_BYTES", STEP)
    monkeypatch.setattr(registrar, "POLL_S", 0.01)
    monkeypatch.setattr(registrar, "gpus_of_host", lambda: 2)
    monkeypatch.setattr(staging, "prepare_stages", lambda *_: None)
    host = Host(FakeCuda())
    with cuda.using(host.gpu):
        gpu_arena.defer_ends()
        host.start_node()
        host.connect()
        yield host
        host.rank.stop()
        gpu_arena.forget()
    if not host.arena.closed:
        host.stop_node(keeps=False)
    kept_memory.path_of(host.cluster, "n").unlink(missing_ok=True)
    assert host.gpu.faults == []


# -- the pace


@pytest.mark.parametrize("gpus", [1, 8])
def test_the_ranks_of_all_gpus_together_register_for_a_fixed_share_of_the_time(
    host, monkeypatch, gpus
):
    monkeypatch.setattr(registrar, "gpus_of_host", lambda: gpus)
    host.rank = host.new_rank()
    host.rank.step()
    assert host.share() * gpus == pytest.approx(0.3)


@pytest.mark.parametrize("case", ["no room", "room", "started already"])
def test_a_lost_node_is_unregistered_fast_only_if_the_next_cannot_start(host, monkeypatch, case):
    monkeypatch.setattr(registrar, "headroom", lambda: 2 * MEMORY if case == "room" else 0)
    host.work()
    host.stop_node(keeps=False)
    if case == "started already":
        host.start_node()
        host.connect()
    host.rank.step()
    assert host.gpu.registered_bytes == MEMORY - STEP
    assert host.share() == pytest.approx(0.3 if case == "no room" else 0.15)


# -- restarts


def test_the_old_registration_of_a_grown_node_is_released_at_the_normal_rate(host, monkeypatch):
    monkeypatch.setattr(registrar, "headroom", lambda: 0)
    host.work()
    host.stop_node()
    host.start_node(2 * MEMORY)
    host.connect()
    gpu_arena.of(host.mappings[0])
    os.pwrite(host.arena.fd, bytes(BEHIND.size), MEMORY)  # A value takes that place.
    host.rank.step()
    assert 2 * host.share() == pytest.approx(0.3)
    gpu_arena.forget()
    host.mappings.clear()
    assert gpu_arena.unused() == []


@pytest.mark.parametrize("is_still_mapped", [False, True])
def test_a_warm_restart_needs_no_new_registration_and_leaves_no_stale_mapping(
    host, is_still_mapped
):
    assert host.work() == (STEPS, 0)
    for _ in range(2):
        earlier = host.mappings * is_still_mapped
        host.stop_node()
        assert host.work() == (0, 0)
        host.start_node()
        host.connect()
        assert host.work() == (0, 0)
        earlier.clear()
        assert host.work() == (0, 0)
        assert gpu_arena.of(host.mappings[0]).covered == MEMORY
        wait_for(lambda: not mapping_locks.is_held(host.arena.fd, host.boot - 1), "it is unmapped")


@pytest.mark.parametrize("smaller", [MEMORY // 2, MEMORY - mmap.PAGESIZE])
def test_pages_freed_by_an_unobserved_restart_are_registered_again(host, smaller):
    """The file and its size are the same, but the GPU would still reach the former pages."""
    host.work()
    inode = os.fstat(host.arena.fd).st_ino
    for memory in (smaller, MEMORY):
        host.stop_node()
        host.start_node(memory)
    host.connect()
    assert (os.fstat(host.arena.fd).st_ino, gpu_arena.of(host.mappings[0]).covered) == (inode, 0)
    assert host.work() == (STEPS, STEPS)


def test_values_that_have_moved_out_of_a_removed_file_are_registered_again(host):
    host.work()
    host.arena.path.unlink()
    host.stop_node()
    host.start_node()
    host.connect()
    assert host.warm_restart.adopted
    assert host.work() == (STEPS, STEPS)


def test_a_node_that_gives_no_id_of_its_pages_is_registered_again(host):
    host.work()
    for _ in range(2):
        host.stop_node()
        host.start_node()
        os.pwrite(host.arena.fd, BEHIND.pack(host.arena.proof, MEMORY, b""), MEMORY)
        host.connect()
        assert host.work() == (STEPS, STEPS)


def test_kept_memory_is_unregistered_when_a_running_node_needs_the_budget(host):
    host.work()
    host.stop_node()
    host.start_node(node_id="other")
    host.connect()
    assert host.work() == (STEPS, STEPS)


def test_a_sleeping_engine_holds_kept_memory_until_that_is_freed(host):
    host.rank.pace = registrar.StepThrottle(time.monotonic)
    host.rank.start()
    host.rank.stop()
    host.stop_node()
    assert host.gpu.registered_bytes == MEMORY
    kept_memory.free(host.warm_restart.path)

    def is_mapped():
        with open("/proc/self/maps") as maps:
            return host.cluster in maps.read()

    wait_for(lambda: not (host.gpu.registered_bytes or is_mapped()), "the memory is given up")
