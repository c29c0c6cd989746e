"""Reading by a store's index. ``store_test.c`` does it while the store is being written."""

import mmap
import signal
import struct
import subprocess
import sys
from array import array
from contextlib import closing
from pathlib import Path

import pytest
import storeside
from nodeside import A, B, Host, owned
from storeside import MIB, PAGE, Keyed, S, mapped, named, value_of

from p2pkv._native.index import Map, Reader
from p2pkv.clock import monotonic
from p2pkv.ring import bucket_of
from p2pkv.store.arena import Arena
from p2pkv.store.objects import ReaderCounts

ABSENT, THERE, ASK = range(3)


@pytest.fixture
def kv():
    with Keyed(MIB, buckets=16) as kv:
        kv.now = monotonic()
        kv.put(b"a", value=b"value")
        yield kv


class TestReading:
    def test_keys_of_all_lengths_stay_distinct_while_the_table_grows(self, kv):
        reader, keys = kv.reader(), [b"x" * n for n in range(1, 1025)]
        kv.put(*keys[::2], size=1)
        assert [*reader.exists(keys)] == [THERE, ABSENT] * 512
        assert {*reader.exists([key[:-1] + b"y" for key in keys])} == {ABSENT}

    def test_text_is_utf8_and_tags_choose_the_bucket(self, kv):
        keys = ["ключ", "x{tag}y", "x{}y", "x{open", "}{a}{b}"]
        kv.put(*map(str.encode, keys))
        assert {*kv.reader().exists(keys)} == {THERE}

    @pytest.mark.parametrize("key", [b"", bytes(1025), "\ud800", 7, None, bytearray(b"a")])
    def test_an_invalid_key_falls_back_to_the_slow_path(self, kv, key):
        assert [*kv.reader().exists([key, b"a"])] == [ASK, THERE]

    def test_values_are_copied_and_counted(self, kv):
        reader, target = kv.reader(), bytearray(7)
        assert reader.get([b"a", b"b"], MIB) == ([b"value", None], [])
        assert reader.get([b"a"], MIB, [target]) == ([5], [])
        assert target == b"value\0\0"
        reader.exists([b"a", b"b", b"c"])
        assert kv.stats.readers == ReaderCounts(
            2, 10, hits=2, misses=1, present=1, absent=2, torn=0
        )

    @pytest.mark.parametrize(
        ("key", "target"), [(b"a", bytearray(4)), (b"a", b"read-only"), (b"a", 1), (b"b", None)]
    )
    def test_an_invalid_target_falls_back_to_the_slow_path(self, kv, key, target):
        assert kv.reader().get([key], MIB, [target]) == ([None], [0])

    def test_values_beyond_the_byte_limit_fall_back_to_the_slow_path(self, kv):
        assert kv.reader().get([b"a", b"a"], 9) == ([b"value", None], [1])

    def test_a_value_whose_header_changed_is_discarded_as_torn(self, kv):
        kv.arena.view[:64] = bytes(64)
        assert (kv.reader().get([b"a"], MIB), kv.stats.readers.torn) == (([None], [0]), 1)
        kv.delete(b"a")

    def test_a_key_whose_hash_chain_is_being_changed_needs_a_request(self, kv):
        reader, (offset, size) = kv.reader(), kv.arena.index_place
        assert [*reader.exists([b"a", b"b"])] == [THERE, ABSENT]
        with mmap.mmap(kv.arena.fd, size, offset=offset) as index:
            chains_at, entries_at = struct.unpack_from("QQ", index, 48)
            even = index[chains_at:entries_at:8]  # the low byte of each sequence number
            index[chains_at:entries_at:8] = b"\1" * len(even)
            states = reader.exists([b"a", b"b"]) + reader.blocks([([b"a"], [b""])], False)
            index[chains_at:entries_at:8] = even
        assert [*states] == [ASK] * 3

    def test_a_value_outside_the_arena_is_not_read(self, kv):
        kv.reader()
        reader = Reader([mapped(kv.arena.path, 66, *kv.arena.index_place)])
        assert reader.get([b"a"], MIB) == ([None], [0])

    def test_reading_or_locating_a_value_delays_its_eviction(self, kv):
        reader, keys = kv.reader(), named(range(258))
        kv.fill(keys[:3])
        [item] = kv.find(b"k1")
        assert reader.get([b"k0"], MIB)[0] == [value_of(b"k0", PAGE)]
        assert reader.places([b"k1", b"b"]) == [(0, item.offset, PAGE, item.version), None]
        reader.exists([b"k2"])
        kv.fill(keys[3:])
        assert kv.missing(keys[:3]) == [b"k2"]

    def test_memory_that_is_no_index_is_refused(self, kv):
        offset, size = kv.arena.index_place
        for memory in mmap.mmap(-1, size), mmap.mmap(kv.arena.fd, size - 64, offset=offset):
            with pytest.raises(ValueError, match="not an index"):
                Map(memory, b"")


class TestBlocks:
    @pytest.mark.parametrize("repeats", [1, 100], ids=["with the GIL", "without"])
    def test_a_block_is_there_if_all_its_keys_are(self, kv, repeats):
        prefixes = [b"{a}0.", b"{b}" + b"x" * 765]
        hashes = [bytes([n]) * n for n in range(1, 130)]
        for prefix, step in zip(prefixes, (2, 3), strict=True):
            kv.put(*[prefix + name.hex().encode() for name in hashes[:128:step]], size=1)
        states = kv.reader().blocks([(prefixes, hashes), (prefixes, [])] * repeats, False)
        assert [*states] == ([ABSENT if at % 6 else THERE for at in range(128)] + [ASK]) * repeats

    @pytest.mark.parametrize("part", ["text", None, bytes(1025)])
    def test_an_invalid_key_part_is_rejected(self, kv, part):
        with pytest.raises(ValueError, match="part 0"):
            kv.reader().blocks([([part], [b"a"])], False)

    def test_a_hit_that_would_expire_before_its_load_needs_a_request(self, kv):
        reader, span = kv.reader(), ([b"a"], [b""])
        assert [*reader.blocks([span], False), *Reader([]).blocks([span], False)] == [THERE, ASK]
        kv.open_gates(monotonic() + S // 20)
        assert [*reader.blocks([span], False)] == [ASK]

    def test_an_expired_block_needs_a_request(self, kv):
        kv.store.expire_batch(*kv.at([b"a"]), 1, kv.now)
        assert [*kv.reader().blocks([([b"a"], [b""])], False)] == [ASK]

    def test_a_block_in_a_withdrawn_index_needs_a_request(self, kv):
        reader = kv.reader()
        kv.open_gates(monotonic() + 600 * S)
        kv.store.withdraw()
        assert [*reader.blocks([([b"a"], [b""])], False)] == [ASK]

    def test_only_a_marked_hit_is_evicted_later(self, kv):
        reader, keys = kv.reader(), named(range(258))
        kv.fill(keys[:2])
        for key, marks in (b"k0", True), (b"k1", False):
            reader.blocks([([key], [b""])], marks)
        kv.fill(keys[2:])
        assert kv.missing(keys[:2]) == [b"k1"]


class TestGates:
    def test_a_bucket_without_a_serving_deadline_needs_a_request(self, kv):
        reader = kv.reader()
        kv.store.clear_serving_deadline(bucket_of(b"a", 16))
        assert [*reader.exists([b"a", b"{a}", b"c"])] == [ASK, ASK, ABSENT]

    @pytest.mark.parametrize(
        "record",
        [owned(A, B, revision=2), owned(B, A, epoch=2, revision=2)],
        ids=["backup", "primary"],
    )
    def test_a_new_backup_or_primary_clears_the_serving_deadline(self, record):
        with Arena.create(MIB) as arena:
            host = Host(arena, bucket_count=Host.BUCKETS)
            with closing(host.store) as store:
                store.publish()
                store.set_serving_deadlines(array("Q", [1 << 62] * Host.BUCKETS))
                reader = Reader([mapped(arena.path, arena.size, *arena.index_place)])
                host.replicas.adopt({0: record}, host.now)
                assert [*reader.exists(host.keys_in(0, 1) + host.keys_in(1, 1))] == [ASK, ABSENT]

    def test_a_bucket_past_its_serving_deadline_needs_a_request(self, kv):
        reader = kv.reader()
        kv.open_gates(monotonic())
        assert [*reader.exists([b"a", b"b"])] == [ASK, ASK]

    def test_an_expired_value_needs_a_request_until_it_is_reaped(self, kv):
        reader = kv.reader()
        kv.store.expire_batch(*kv.at([b"a"]), 1, kv.now)
        assert [*reader.exists([b"a"])] == [ASK]
        kv.store.reap(monotonic())
        assert [*reader.exists([b"a"])] == [ABSENT]

    @pytest.mark.parametrize("end", [lambda kv: kv.open_gates(1), lambda kv: kv.store.withdraw()])
    def test_the_reader_uses_the_index_of_the_node_that_serves_the_bucket(self, kv, end):
        with Keyed(buckets=16) as successor:
            successor.put(b"b")
            reader = Reader(kv.reader().maps + successor.reader().maps)
            successor.open_gates(monotonic() + 600 * S)
            end(kv)
            assert [*reader.exists([b"a", b"b"])] == [ABSENT, THERE]

    def test_a_serving_deadline_expires_by_its_nodes_clock(self, kv):
        kv.reader()
        kv.open_gates(monotonic() + 600 * S)
        told = [Reader([shifted(kv, ahead * S)]).exists([b"a"])[0] for ahead in (-1, 300, 600)]
        assert told == [THERE, THERE, ASK]

    def test_serving_deadlines_of_different_clocks_are_converted_before_comparison(self, kv):
        with Keyed(buckets=16) as successor:
            successor.put(b"b")
            kv.reader(), successor.reader()
            kv.open_gates(monotonic() + 5000 * S)  # it has lapsed, but has the larger number
            successor.open_gates(monotonic() + 600 * S)
            reader = Reader([shifted(kv, 5000 * S), shifted(successor, 0)])
            assert [*reader.exists([b"a", b"b"])] == [ABSENT, THERE]


def shifted(kv, ahead_ns):
    return mapped(kv.arena.path, kv.arena.size, *kv.arena.index_place, ahead_ns)


NODE = """
from storeside import *
kv = Keyed()
kv.put(b"a")
kv.reader()
print(kv.arena.path, kv.arena.size, *kv.arena.index_place, flush=True)
input()
index = mmap.mmap(kv.arena.fd, kv.arena.index_place[1], offset=kv.arena.index_place[0])
Map(index, b"")
kv.arena.path.unlink()
index[0] = 0
"""


@pytest.fixture
def node():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    cwd = Path(storeside.__file__).parent
    with subprocess.Popen([sys.executable, "-c", NODE], cwd=cwd, text=True, **pipes) as node:
        yield node


@pytest.mark.processes
def test_the_index_of_a_killed_node_is_ignored(node):
    path, *sizes = node.stdout.readline().split()
    reader = Reader([mapped(path, *map(int, sizes))])
    Path(path).unlink()
    assert [*reader.exists([b"a", b"b"])] == [THERE, ABSENT]
    node.kill()
    node.wait()
    assert [*reader.exists([b"a", b"b"])] == [ASK, ASK]


@pytest.mark.processes
def test_a_stray_write_of_a_reader_does_not_reach_the_index(node):
    _, told = node.communicate("\n")
    assert node.returncode == -signal.SIGSEGV or "AddressSanitizer: SEGV" in told
