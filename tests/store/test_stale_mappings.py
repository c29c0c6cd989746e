"""A restarted node leaves alone the memory that clients of its earlier process may access."""

import secrets
from contextlib import ExitStack
from unittest import mock

import pytest
from dataside import PEER
from msgspec.structs import replace
from storeside import KIB, MIB, PAGE, Keyed, named, value_of

from p2pkv.config import NodeConfig, build
from p2pkv.host import mapping_locks
from p2pkv.protocol import wire
from p2pkv.server.lifecycle.final_shutdown import FinalShutdown
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.store.objects import Object
from p2pkv.store.recovery import Lineage
from p2pkv.store.stale_mappings import StaleMappings
from p2pkv.transport.shared_memory import mapped

MEMORY = 256 * KIB
KEYS = named(range(64))


class Process(Keyed):
    def __init__(self, cluster, memory, prefault, **limits):
        fields = {"cluster": cluster, "node_id": "n", "on_stop": "keep", "prefault": prefault}
        config = replace(build(NodeConfig, fields), memory_limit_bytes=memory)
        self.warm_restart = WarmRestart(config, "f", is_first_start=True)
        arena = self.warm_restart.open_arena(None)
        with self.warm_restart.earlier() as earlier:
            super().__init__(
                arena,
                lineage=lambda: Lineage("", 0),
                earlier=earlier,
                metadata_limit_bytes=MIB,
                **limits,
            )

    def client(self):
        place = str(self.arena.path), self.arena.size, self.arena.proof
        return mapped(wire.Welcome(PEER, 1, wire.Abilities(), arena=place))

    def stop(self):
        self.warm_restart.freeze(self.store, PEER.boot)
        self.warm_restart.list_values(self.store, 0)
        self.close()

    def close(self):
        self.store.close()
        self.warm_restart.close()


@pytest.fixture
def start():
    cluster = f"test-{secrets.token_hex(4)}"

    def start(memory=MEMORY, prefault=True, **limits):
        process = Process(cluster, memory, prefault, **limits)
        stack.callback(lambda: process.warm_restart.path.unlink(missing_ok=True))
        stack.callback(process.close)
        return process

    with ExitStack() as stack:
        yield start


@pytest.fixture
def full(start):
    process = start()
    process.store.set_alone(0, 1)
    process.fill(KEYS)
    return process


@pytest.mark.parametrize("into_it", [0, KIB])
def test_a_lower_memory_limit_within_a_lent_region_ends_the_arena_before_it(start, full, into_it):
    client, [viewed] = full.client(), full.find(KEYS[32], hold=True)
    region = viewed.offset - 64
    full.stop()
    second = start(region + into_it)
    assert second.warm_restart.adopted
    second.fill(named(range(64), "new"))
    assert client.load(viewed.offset, PAGE) == value_of(viewed.key, PAGE)
    assert second.arena.size + len(second.arena.proof) <= region


@pytest.mark.parametrize(
    ("viewed", "memory"), [(KEYS[:40], MEMORY), (KEYS[20:33], MEMORY // 2)], ids=["most", "the end"]
)
def test_a_node_starts_empty_if_too_much_of_its_memory_is_lent(start, full, viewed, memory):
    client, views = full.client(), full.find(*viewed, hold=True)
    full.stop()
    second = start(memory)
    assert (second.warm_restart.adopted, second.arena.size) == (None, memory)
    assert all(client.load(view.offset, PAGE) == value_of(view.key, PAGE) for view in views)


def test_a_view_beyond_a_lowered_limit_survives_in_an_arena_that_grows_again(start):
    """The view is beyond the pages that a node allocates at its start."""
    first = start(12 * MIB)
    first.put(b"before", size=10 * MIB)
    first.put(b"viewed")
    client, [viewed] = first.client(), first.find(b"viewed", hold=True)
    first.stop()
    start().stop()
    third = start(12 * MIB, prefault=False)
    assert third.warm_restart.adopted
    third.store.take_pages(12 * MIB)
    third.fill(named(range(12), "new"), size=MIB)
    assert client.load(viewed.offset, PAGE) == value_of(viewed.key, PAGE)


def test_a_value_dropped_for_a_lower_limit_has_no_header_for_a_late_reader(start, full):
    client, values = full.client(), full.find(*KEYS)
    full.stop()
    assert start(value_bytes_max=PAGE - 1).warm_restart.adopted
    assert not any(client.unchanged(v.key, v.offset, v.size, v.version) for v in values)


@pytest.mark.parametrize("remaining", [1, 2])
def test_a_region_lent_by_two_boots_returns_only_when_neither_has_clients(tmp_path, remaining):
    lent, region = StaleMappings(), (0, PAGE)
    for boot in 1, 2:
        lent.add([region], boot)
    with (tmp_path / "arena").open("w+") as node:
        with (tmp_path / "arena").open() as client:
            mapping_locks.hold(client.fileno(), remaining)
            assert lent.take_returned(node.fileno()) == []
        assert lent.take_returned(node.fileno()) == [region]


def test_no_memory_is_handed_out_after_the_lent_regions_are_recorded(full):
    full.warm_restart.freeze(full.store, PEER.boot)
    assert not isinstance(full.allocate(b"late")[0], Object)


async def test_memory_is_not_kept_if_the_lent_regions_were_not_recorded(full):
    shutdown = FinalShutdown(None, full.store, full.warm_restart, None, None)
    shutdown.parts = mock.Mock(close=mock.Mock(side_effect=MemoryError))
    shutdown.keeps_memory = True
    with pytest.raises(MemoryError):
        await shutdown.close_parts()
    assert not shutdown.keeps_memory
