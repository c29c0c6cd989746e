"""Mappings of a node's memory: when and where they end, and which pages they have."""

import gc
import os
import re
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pkv._native import mappings
from p2pkv._native.library import lib
from p2pkv._native.mappings import FileMapping
from p2pkv.store import prefaulting
from p2pkv.store.arena import THP_SWITCH, Arena
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.shared_memory import SharedArena

MIB = 1 << 20


def modes_of(path):
    lines = Path("/proc/self/maps").read_text().splitlines()
    return [line.split()[1] for line in lines if str(path) in line]


@pytest.mark.parametrize(
    "part",
    [lambda a: a.view[1:], lambda a: a.is_kept, SharedArena.map_lasting, SharedArena.map_read_only],
)
def test_a_dead_nodes_memory_is_unmapped_on_a_background_thread(part, monkeypatch):
    with Arena.create(100 * MIB, "dropped") as node:
        held = part(SharedArena.open(str(node.path), node.size, node.proof))
    wait_for(lambda: len(modes_of(node.path)) == 1, "only the part is mapped")
    threads = []

    def unmap(address, size):
        threads.append(threading.current_thread())
        lib.p2pkv_unmap(address, size)

    monkeypatch.setattr(mappings, "lib", SimpleNamespace(p2pkv_unmap=unmap))
    del held
    wait_for(lambda: not modes_of(node.path), "all steps are unmapped")
    assert threads
    assert threading.current_thread() not in threads


def test_allow_writes_makes_a_whole_large_mapping_writable(tmp_path):
    with (path := tmp_path / "file").open("w+b") as file:
        mapping = FileMapping(file.fileno(), file.truncate(100 * MIB + 1), writable=False)
        with pytest.raises(ValueError, match="does not have"):
            FileMapping(file.fileno(), mapping.size + 1)
    assert modes_of(path) == ["r--s"]
    mapping.allow_writes()
    assert modes_of(path) == ["rw-s"]


def test_a_finalizer_in_a_cycle_still_has_the_memory(tmp_path):
    events = []

    class Reader:
        def __del__(self):
            events.append("read")

    def run(unmap):
        events.append("unmapped")
        unmap()

    reader = Reader()
    with (tmp_path / "file").open("w+b") as file:
        reader.held = reader, FileMapping(file.fileno(), file.truncate(MIB), run=run).view()
    del reader
    gc.collect()
    assert events == ["read", "unmapped"]


def can_collapse():
    version = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    has_them = Path(THP_SWITCH).exists() and "[deny]" not in Path(THP_SWITCH).read_text()
    return version >= (6, 1) and has_them and mappings.HUGE_PAGE_BYTES == 2 * MIB


@pytest.mark.skipif(not can_collapse(), reason="the kernel has no MADV_COLLAPSE")
@pytest.mark.parametrize("prefault", [False, True])
def test_a_client_maps_huge_pages_without_an_option_of_the_mount(prefault):
    with Arena.create(9 * MIB, "huge", tuned=True, prefault=prefault) as node:
        assert node.reserve.reach(node.size)
        client = SharedArena.open(str(node.path), node.size, node.proof)
        assert bytes(client.view) == bytes(node.size)
        entry = Path("/proc/self/smaps").read_text().split(f"{client.address:x}-")[1]
        assert int(re.search(r"ShmemPmdMapped: +(\d+)", entry)[1]) > 0


def test_a_kernel_that_refuses_huge_pages_gives_small_ones(monkeypatch):
    monkeypatch.setattr(prefaulting, "_MADV_COLLAPSE", 9999)
    with Arena.create(16 * MIB, "small", tuned=True) as node:
        assert node.reserve.reach(node.size)
        assert node.path.stat().st_blocks * 512 >= node.size
