"""A node's memory as a client maps it, and answers that point into it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from dataside import PEER, get, put
from storeside import Keyed, S

from p2pkv._native.index import Reader
from p2pkv.calls.drivers.shared_index import LocalIndexes
from p2pkv.clock import monotonic
from p2pkv.config import ClientConfig
from p2pkv.errors import ProtocolError
from p2pkv.protocol import wire
from p2pkv.protocol.requests import Reply, Request
from p2pkv.protocol.wire import Kind, Status
from p2pkv.store.arena import Arena
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.shared_memory import LocatedValues, SharedArena, SharedPut

MIB = 1 << 20


@pytest.fixture
def arena() -> Iterator[Arena]:
    with Arena.create(32 * MIB, "mapped") as arena:
        yield arena


@pytest.fixture
def shared(arena: Arena) -> SharedArena | None:
    return SharedArena.open(str(arena.path), arena.size, arena.proof)


SOME = wire.Values(b"", [100], [], b"", [64], [1])
HOSTILE_GETS = {
    "outside": wire.Values(b"", [MIB], [], b"", [1 << 40], [1]),
    "over the end": wire.Values(b"", [MIB], [], b"", [32 * MIB - 64], [1]),
    "in the first header": wire.Values(b"", [64], [], b"", [1], [1]),
    "too many": wire.Values(b"", [100] * 2, [], b"", [64] * 2, [1] * 2),
    "no versions": wire.Values(b"", [100], [], b"", [64], []),
    "statuses": wire.Values(b"\0\0", [100], [], b"", [64], [1]),
}
HOSTILE_PUTS = {
    "outside": wire.Allocated(b"", [1], [1 << 40]),
    "over the end": wire.Allocated(b"", [1], [32 * MIB - MIB + 1]),
    "in the first header": wire.Allocated(b"", [1], [1]),
    "too many": wire.Allocated(b"", [1, 2], [64, 64]),
    "no places": wire.Allocated(b"", [1], []),
    "statuses": wire.Allocated(b"\0\0", [1], [64]),
}


def test_a_get_response_with_invalid_locations_is_rejected(shared: SharedArena) -> None:
    for body in HOSTILE_GETS.values():
        with pytest.raises(ProtocolError):
            LocatedValues(shared, get(b"k"), Reply(Kind.VALUES, body, ()))


def test_an_alloc_response_with_invalid_locations_is_rejected(shared: SharedArena) -> None:
    for body in HOSTILE_PUTS.values():
        with pytest.raises(ProtocolError):
            SharedPut(shared, put(bytes(MIB)), body)


def test_a_commit_conflict_becomes_retryable_and_extra_statuses_are_rejected(
    shared: SharedArena,
) -> None:
    filled = SharedPut(shared, put(bytes(MIB)), wire.Allocated(b"", [1], [64]))
    gone = Reply(Kind.STATUSES, wire.Statuses(bytes([Status.CONFLICT])), ())
    assert list(filled.reply(gone).body.statuses) == [Status.MOVING], "it is to be put again"
    with pytest.raises(ProtocolError, match="2 statuses"):
        filled.reply(Reply(Kind.STATUSES, wire.Statuses(bytes(2)), ()))


def test_the_memory_of_a_node_that_is_gone_can_still_be_used(shared: SharedArena) -> None:
    os.unlink(shared.path)
    shared.write([64], [MIB], [b"w" * MIB], False)
    assert shared.load(64, MIB) == b"w" * MIB


def test_the_memory_cannot_be_written_until_the_first_put(shared: SharedArena) -> None:
    """The kernel is made to write, as it answers EFAULT where this process would be ended."""
    with open("/dev/zero", "rb", buffering=0) as zeros:
        with pytest.raises(OSError, match="Bad address"):
            zeros.readinto(shared.view[64:65])
        shared.write([64], [2], [b"ab"], False)
        zeros.readinto(shared.view[64:65])
    assert shared.load(64, 2) == b"\0b"


def test_a_closed_client_takes_no_index_from_a_call_that_was_connecting(
    shared: SharedArena,
) -> None:
    published = LocalIndexes(ClientConfig(seeds=("tcp://127.0.0.1:1",)))
    shared.index = SimpleNamespace(alive=True, packed=b"")
    published.close()
    published.add(PEER, shared)
    assert published.reader is None


def test_a_range_response_without_totals_is_rejected(arena: Arena) -> None:
    shared = SharedArena.open(str(arena.path), arena.size, arena.proof)
    assert shared is not None
    request = Request(PEER, Kind.GET, wire.Get([b"k"], False, True, [5], [10]))
    with pytest.raises(ProtocolError, match="totals"):
        LocatedValues(shared, request, Reply(Kind.VALUES, SOME, ()))


# -- which file is the node's memory


def test_the_file_with_the_proof_is_mapped(arena: Arena) -> None:
    shared = SharedArena.open(str(arena.path), arena.size, arena.proof)
    assert shared is not None
    arena.view[100:105] = b"hello"
    assert bytes(shared.view[100:105]) == b"hello"
    assert shared.load(100, 5) == b"hello"
    arena.view[MIB : 2 * MIB] = b"x" * MIB
    assert shared.load(MIB, MIB) == b"x" * MIB


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda p, n, proof: (p + "x", n, proof), id="path"),
        pytest.param(lambda p, n, proof: ("", n, proof), id="no path"),
        pytest.param(lambda p, n, proof: (p + "\0", n, proof), id="zero"),
        pytest.param(lambda p, n, proof: (p, n - 1, proof), id="size"),
        pytest.param(lambda p, n, proof: (p, n + 4096, proof), id="larger"),
        pytest.param(lambda p, n, proof: (p, 1 << 62, proof), id="huge"),
        pytest.param(lambda p, n, proof: (p, 1 << 70, proof), id="overflow"),
        pytest.param(lambda p, n, proof: (p, 0, proof), id="nothing"),
        pytest.param(lambda p, n, proof: (p, n, bytes(16)), id="proof"),
        pytest.param(lambda p, n, proof: (p, n, proof[:15]), id="short proof"),
        pytest.param(lambda p, n, proof: (p, n, b""), id="no proof"),
        pytest.param(lambda p, n, proof: (os.path.dirname(p), n, proof), id="directory"),
        pytest.param(lambda p, n, proof: ("/dev/zero", n, bytes(16)), id="device"),
    ],
)
def test_any_other_file_is_not_mapped(
    arena: Arena, change: Callable[[str, int, bytes], tuple[str, int, bytes]]
) -> None:
    files = set(os.listdir("/proc/self/fd"))
    assert SharedArena.open(*change(str(arena.path), arena.size, arena.proof)) is None
    assert len(os.listdir("/proc/self/fd")) <= len(files)  # The collector may close older ones.


def test_neither_a_link_nor_a_pipe_is_mapped(arena: Arena, tmp_path: Path) -> None:
    link, pipe = tmp_path / "link", tmp_path / "pipe"
    link.symlink_to(arena.path)
    os.mkfifo(pipe)
    for path in (link, pipe):
        assert SharedArena.open(str(path), arena.size, arena.proof) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_file_of_another_user_is_not_mapped(arena: Arena) -> None:
    """He could shorten it, which would kill this process."""
    os.chown(arena.path, 65534, 65534)
    assert SharedArena.open(str(arena.path), arena.size, arena.proof) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("key_owner", [0, 65533, 65534])
def test_root_maps_a_file_of_its_keys_owner(arena: Arena, tmp_path: Path, key_owner: int) -> None:
    key = tmp_path / "key"
    key.touch()
    os.chown(key, key_owner, 0)
    os.chown(arena.path, 65534, 65534)
    found = SharedArena.open(str(arena.path), arena.size, arena.proof, str(key))
    assert (found is not None) == (key_owner == 65534)


def test_a_dropped_mapping_closes_its_descriptors(arena: Arena) -> None:
    files = len(os.listdir("/proc/self/fd"))
    for _ in range(20):
        assert SharedArena.open(str(arena.path), arena.size, arena.proof) is not None
    wait_for(lambda: len(os.listdir("/proc/self/fd")) <= files, "the files are closed")


def test_a_copy_is_discarded_if_the_key_was_put_again_at_the_same_offset(arena, shared) -> None:
    with Keyed(arena) as kv:
        kv.put(b"k")
        [old] = kv.find(b"k")
        assert shared.unchanged(b"k", old.offset, old.size, old.version)
        kv.delete(b"k")
        kv.put(b"k")
        assert kv.find(b"k")[0].offset == old.offset
        assert not shared.unchanged(b"k", old.offset, old.size, old.version)


def test_the_index_is_read_by_the_nodes_clock_or_not_at_all(arena, shared) -> None:
    with Keyed(arena) as kv:
        kv.put(b"k", value=b"v")
        kv.store.publish()
        kv.open_gates(monotonic() + 600 * S)
        shared.map_index(*arena.index_place, None)
        assert shared.index is None
        for ahead_ns, expected in (0, ([b"v"], [])), (600 * S, ([None], [0])):
            shared.map_index(*arena.index_place, ahead_ns)
            assert Reader([shared.index]).get([b"k"]) == expected
