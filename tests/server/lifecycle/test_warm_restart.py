"""A node's memory passes from one process to the next, here without a cluster around it."""

import asyncio
import json
import mmap
import os
import random
import secrets
import socket
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import msgspec
import pytest
from storeside import KIB, MIB, PAGE, Keyed, S, named, value_of
from typer.testing import CliRunner

from p2pkv import clock
from p2pkv.cli import app
from p2pkv.config import NodeConfig, build
from p2pkv.errors import ConfigError
from p2pkv.host import mapping_locks
from p2pkv.protocol.arena_layout import read_header
from p2pkv.protocol.replica_messages import HARD_PIN, SOFT_PIN, WRITE_ONCE
from p2pkv.protocol.tenants import Tenant, Tenants, prefix_of
from p2pkv.protocol.wire import Entry, Status
from p2pkv.server.lifecycle.life import _watch_backlog
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.store import arena as arenas
from p2pkv.store import backlog, kept_memory
from p2pkv.store.disk.folders import DiskTrustRecords as Receipt
from p2pkv.store.dormant_values import Earlier
from p2pkv.store.objects import DECIDED, Tombstones
from p2pkv.store.recovery import Lineage, Succession
from p2pkv.store.stale_mappings import FOR_GOOD
from p2pkv.store.store import Store

MEMORY = 256 * KIB
PAGES = MEMORY // (4 * KIB)
KEYS = named(range(PAGES))
SAMPLE = Path(__file__).with_name("kept-memory-1.bin")


class Life(Keyed):
    """One process of a node with one bucket."""

    def __init__(self, cluster, boot, memory=MEMORY, cluster_id="f", receipt=9, mark="", **limits):
        on_stop = limits.pop("on_stop", "keep")
        fields = {"cluster": cluster, "node_id": "n", "on_stop": on_stop, "prefault": True}
        if etcd := limits.pop("etcd", None):
            fields["etcd"] = {"endpoints": [f"http://127.0.0.1:{etcd.getsockname()[1]}"]}
        config = msgspec.structs.replace(build(NodeConfig, fields), memory_limit_bytes=memory)
        self.warm_restart = WarmRestart(
            config, cluster_id, is_first_start=limits.pop("is_first", True)
        )
        self.boot = boot
        self.arena = self.warm_restart.open_arena(Receipt(receipt))
        limits.setdefault("metadata_limit_bytes", MIB)
        with ExitStack() as failing, self.warm_restart.earlier() as earlier:
            failing.callback(self.warm_restart.close)
            self.store = Store(
                self.arena,
                bucket_count=1,
                lineage=lambda: Lineage(mark, 0),
                earlier=earlier,
                **limits,
            )
            failing.pop_all()
        self.warm_restart.log_adoption(self.store)
        self.store.validate()
        self.buckets, self.now = 1, clock.monotonic()

    def serve(self, epoch):
        self.store.open_bucket(0, epoch)
        self.store.set_alone(0, epoch)
        self.store.validate()
        return self

    def stop(self):
        self.warm_restart.freeze(self.store, self.boot)
        self.store.validate()
        self.warm_restart.list_values(self.store, 9)
        self.close()

    def close(self):
        self.store.close()
        self.warm_restart.close()

    def map_as_client(self):
        with self.arena.path.open("r+b") as file:
            mapping_locks.hold(file.fileno(), self.boot)
            return mmap.mmap(file.fileno(), self.arena.size)


@pytest.fixture
def cluster():
    name = f"test-{secrets.token_hex(4)}"
    yield name
    for file in kept_memory.find_all():
        if file.cluster == name:
            file.path.unlink()


@pytest.fixture
def start(cluster):
    with ExitStack() as stack:
        boots = iter(range(1, 100))
        yield lambda **how: stack.enter_context(closing(Life(cluster, next(boots), **how)))


def stopped_full(start, **put):
    life = start().serve(1)
    life.fill(KEYS, **put)
    life.stop()


# -- what is adopted


def test_a_warm_restart_serves_all_values_in_place(start):
    first = start().serve(1)
    first.fill(KEYS)
    before = [(o.offset, o.stamp, o.version) for o in first.find(*KEYS)]
    digest = first.store.summary(0).digest
    first.stop()
    second = start()
    assert (second.stats.dormant, second.stats.objects) == (PAGES, 0)
    assert second.missing(KEYS) == KEYS
    assert not second.serve(2).missing(KEYS)
    assert [(o.offset, o.stamp, o.version) for o in second.find(*KEYS)] == before
    assert second.store.summary(0).digest == digest
    assert second.stats.counters.moved_bytes == 0
    second.put(b"new")
    assert second.find(b"new")[0].version > max(version for *_, version in before)


TEAMS = tuple(Tenant(name=f"t{n}", prefix=prefix_of(n, b"12345"), memory_min=0.5) for n in (1, 2))


def stopped_with_tenants(start):
    """Returns the keys of two tenants that fill half of the memory each, the oldest first."""
    life = start().serve(1)
    keys = [[team.prefix + key for key in KEYS[: PAGES // 2]] for team in TEAMS]
    life.fill(keys[0] + keys[1])
    life.stop()
    return keys


def test_dormant_values_count_against_their_tenant_and_keep_their_order(start):
    quiet, busy = stopped_with_tenants(start)
    second = start()
    second.store.set_tenants(Tenants(present=TEAMS))
    assert [a.memory_bytes for a in second.store.accounts([1, 2])] == [MEMORY // 2] * 2
    second.serve(2).fill([TEAMS[1].prefix + key for key in named(range(5), "new")])
    assert second.missing(quiet + busy) == busy[:5]


def test_less_memory_costs_each_tenant_the_same_part(start):
    one, other = stopped_with_tenants(start)
    second = start(memory=MEMORY // 2).serve(2)
    assert second.missing(one + other) == one[: PAGES // 4] + other[: PAGES // 4]


QUIET, BUSY = TEAMS[0], msgspec.structs.replace(TEAMS[1], memory_min=0.1)
UNEQUAL = Tenants(present=(QUIET, BUSY))


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("limit", [{"memory": MEMORY // 2}, {"metadata_limit_bytes": 6 * KIB}])
def test_a_lower_limit_spares_a_tenant_within_its_guarantee(start, limit, seed):
    first, rng = start().serve(1), random.Random(seed)
    quiet, busy = [QUIET.prefix + key for key in KEYS[:7]], [BUSY.prefix + key for key in KEYS]
    for key in rng.sample(quiet + busy, len(quiet + busy)):
        flags = 0 if key in quiet else rng.choice([0, SOFT_PIN, SOFT_PIN, HARD_PIN])
        first.put(key, size=9000 if key in quiet else rng.randrange(2000, 3000), flags=flags)
    first.stop()
    second = start(tenants=UNEQUAL, **limit).serve(2)
    assert second.missing(quiet) == []
    assert 0 < len(second.missing(busy)) < 50


def test_a_lower_memory_limit_keeps_a_value_that_straddles_it(start):
    first = start().serve(1)
    first.fill(KEYS[:8])
    first.delete(KEYS[0])
    first.stop()
    assert not start(memory=30 * KIB).serve(2).missing(KEYS[1:8])


def test_a_tenant_that_was_removed_meanwhile_is_erased_from_the_kept_memory(start):
    removed, other = stopped_with_tenants(start)
    second = start()
    second.store.set_tenants(Tenants(present=TEAMS[1:], removed=(TEAMS[0].prefix,)))
    assert not second.store.erase()
    assert TEAMS[0].prefix not in bytes(second.arena.view[:MEMORY])
    assert second.serve(2).missing(removed + other) == removed


def test_times_to_live_pins_and_the_eviction_order_stay(start):
    first = start().serve(1)
    first.fill([b"hard"], flags=HARD_PIN)
    first.fill([b"soft"], flags=SOFT_PIN)
    first.fill([b"ends"], ttl_ms=3_600_000, flags=WRITE_ONCE)
    order = KEYS[: PAGES - 3]
    random.Random(1).shuffle(order)
    first.fill(order)
    first.get(order[0])
    ends = first.find(b"ends")[0].expires_at
    first.stop()

    second = start().serve(2)
    second.now = first.now
    [found] = second.find(b"ends")
    assert (found.expires_at, found.write_once) == (ends, True)
    second.fill(named(range(5), "new"))
    assert second.missing([b"ends", *order]) == [b"ends", *order[1:5]]
    second.fill(named(range(3 * PAGES), "flood"))
    assert not second.missing([b"hard", b"soft"])
    assert second.stats.hard_pinned == 1


def test_a_soft_pin_still_ends_after_a_restart(start):
    first = start().serve(1)
    first.fill([b"soft"], flags=SOFT_PIN, soft_pin_s=3600)
    first.stop()
    second = start().serve(2)
    for seconds, flags in [(3599, SOFT_PIN), (3601, 0)]:
        second.store.reap(first.now + seconds * S)
        assert second.find(b"soft")[0].flags == flags


def test_a_value_that_has_expired_meanwhile_is_not_served(start):
    stopped_full(start, ttl_ms=60_000)
    second = start().serve(2)
    second.now += 61 * S
    assert second.missing(KEYS) == KEYS


def test_a_larger_limit_adds_memory(start):
    stopped_full(start)
    second = start(memory=2 * MEMORY).serve(2)
    more = named(range(PAGES), "more")
    second.fill(more)
    assert not second.missing(KEYS + more)


def test_a_larger_limit_frees_no_page_of_the_arena_which_an_adapter_may_have_pinned(start):
    first = start(on_stop="drain").serve(1)  # Its inventory follows right behind its index.
    first.fill(keys := named(range(1000)), size=64)
    first.stop()
    second = start(memory=32 * MIB).serve(2)
    assert os.lseek(second.arena.fd, 0, os.SEEK_HOLE) >= 32 * MIB
    assert not second.missing(keys)


def test_a_smaller_limit_keeps_what_eviction_would_have_kept_and_frees_the_rest(start, caplog):
    stopped_full(start)
    second = start(memory=MEMORY // 4).serve(2)
    assert second.missing(KEYS) == KEYS[: PAGES * 3 // 4]
    assert f"{PAGES * 3 // 4} kept values are freed, because they do not fit" in caplog.text
    assert not any(os.pread(second.arena.fd, MEMORY, MEMORY // 4 + 4 * KIB))


def test_a_pin_beyond_a_smaller_limit_gets_its_place_among_scattered_values(start):
    first = start().serve(1)
    first.fill(KEYS[:-4])
    first.put(b"pinned", size=16 * KIB - 64, flags=HARD_PIN)
    first.delete(*KEYS[:-4:2])
    first.stop()
    assert not start(memory=MEMORY * 3 // 4).serve(2).missing([b"pinned", *KEYS[1:-4:2]])


@pytest.mark.parametrize("tenants", [(), TEAMS])
def test_hard_pins_beyond_the_quota_stay_hard(start, tenants):
    keys = [TEAMS[0].prefix + key for key in KEYS[: PAGES * 3 // 8]]
    first = start().serve(1)
    first.fill(keys, flags=HARD_PIN | DECIDED)
    first.stop()
    second = start(tenants=Tenants(present=tenants))
    second.store.set_tenants(Tenants(present=tenants))
    assert not second.serve(2).missing(keys)
    assert (second.stats.hard_pinned, second.stats.counters.softened_pins) == (len(keys), 0)


def test_hard_pins_beyond_the_limit_are_softened_until_a_later_process_has_room(start):
    first = start(hard_pin_quota=1).serve(1)
    first.fill(KEYS[:PAGES], flags=HARD_PIN)
    first.stop()
    second = start().serve(2)
    assert (second.stats.hard_pinned, second.stats.softened) == (PAGES * 3 // 4, PAGES // 4)
    assert second.stats.counters.softened_pins == PAGES // 4
    second.stop()
    third = start(memory=2 * MEMORY).serve(3)
    third.store.reap(third.now)
    assert (third.stats.hard_pinned, third.stats.softened) == (PAGES, 0)
    assert not third.missing(KEYS[:PAGES])


def test_hard_pins_that_take_another_tenants_guarantee_become_soft(start):
    keys = [TEAMS[0].prefix + key for key in KEYS[: PAGES * 3 // 4]]
    first = start().serve(1)
    first.fill(keys, flags=HARD_PIN | DECIDED)
    first.stop()
    second = start()
    second.store.set_tenants(Tenants(present=TEAMS))
    assert not second.serve(2).missing(keys)
    assert second.stats.hard_pinned == PAGES * 3 // 8


def test_dormant_pins_leave_the_limit_to_a_primarys_copies_but_not_the_quota_to_new_pins(start):
    first = start().serve(1)
    first.fill(KEYS[: PAGES // 4], flags=HARD_PIN)
    first.stop()
    second, newer = start().serve(0), named(range(PAGES * 3 // 4), "newer")
    assert second.put(b"new", flags=HARD_PIN) == [Status.QUOTA]
    second.fill(newer, flags=HARD_PIN | DECIDED)
    second.store.learned(0)
    second.store.validate()
    assert not second.missing(newer)
    assert (second.stats.hard_pinned, second.stats.softened) == (len(newer), 0)


@pytest.mark.long_unless("[0-4]")
@pytest.mark.parametrize("seed", range(20))
def test_no_value_is_wrong_after_restarts_with_any_limits(start, seed):
    rng, known = random.Random(seed), {}
    for epoch in range(1, 6):
        life = start(memory=rng.randrange(64 * KIB, 512 * KIB)).serve(epoch)
        found = {key: value for key in known if (value := life.get(key)) is not None}
        assert found.items() <= known.items()
        assert found or epoch == 1
        for _ in range(80):
            key = b"%d" % rng.randrange(120) * rng.choice([1, 30])
            known[key] = rng.randbytes(rng.choice([1, 100, 5000, 20_000]))
            assert life.put(key, value=known[key]) == [Status.OK]
        life.stop()


def test_pins_of_clients_survive_with_their_owners_and_ends(start):
    first = start().serve(1)
    first.fill(KEYS)
    pins, end = first.warm_restart.restore_pins(first.store), clock.monotonic() + 600 * S
    for owner, item in zip((b"one", b"two", b"one"), first.find(*KEYS[:2], KEYS[1]), strict=True):
        pins.pin(owner, item, end)
    first.stop()
    start().stop()  # This start has failed before it served.
    last = start()
    pins = last.warm_restart.restore_pins(last.store)
    last.serve(2).fill(named(range(PAGES, 3 * PAGES)))
    assert last.missing(KEYS) == KEYS[2:]
    assert [pins.end_of(b"two", key) for key in KEYS[:2]] == [0, end]
    pins.unpin(b"one", KEYS[0])
    assert last.stats.hard_pinned == 1
    pins.reap(end)
    assert last.stats.hard_pinned == 0


def test_the_pins_of_format_1_are_read():
    with SAMPLE.with_name("kept-memory-1-pins.bin").open("rb") as file:
        assert kept_memory.read(file.fileno()).description.pins == (
            kept_memory.KeptPin(0, b"ends", b"owner", 600 * S),
        )


def test_memory_of_format_1_is_adopted():
    """The sample is an arena of 8 KiB with two values, and its inventory."""
    with SAMPLE.open("rb") as file:
        kept, rows, _ = kept_memory.read(file.fileno())
    with Keyed(8 * KIB) as empty:
        arena = empty.arena
        arena.write(0, SAMPLE.read_bytes()[: 8 * KIB])
        empty.store.close()
        earlier = Earlier(rows, kept.version, kept.notes, S, arena.address, kept.backed_bytes)
        empty.store = Store(
            arena,
            bucket_count=1,
            metadata_limit_bytes=MIB,
            lineage=lambda: Lineage("", 0),
            earlier=earlier,
        )
        empty.store.open_bucket(0, 2)
        assert (empty.get(b"pinned"), empty.get(b"ends")) == (b"one", b"two")
        pinned, ends = empty.find(b"pinned", b"ends")
        assert pinned.flags == HARD_PIN | WRITE_ONCE
        assert 3500 * S < ends.expires_at <= 3601 * S


@pytest.mark.parametrize(
    ("record", "inherits"),
    [((1, 2, 1), True), ((2, 2, 1), False), ((1, 2, 2), False), ((1, 3, 1), False)],
    ids=["as expected", "another boot", "after a reset", "a later epoch"],
)
def test_a_backup_promoted_while_stopping_keeps_its_values_only_if_the_record_matches(
    start, record, inherits
):
    first = start().serve(1)
    first.fill(KEYS)
    first.store.note_epoch(0, 0)
    first.store.dormant.recovery.expect_succession(0, Succession(boot=1, epoch=2, generation=1))
    first.stop()
    second, actual = start(), Succession(*record)
    second.store.dormant.recovery.confirm_succession(0, actual)
    assert second.serve(actual.epoch + 1).missing(KEYS) == ([] if inherits else KEYS)


@pytest.mark.parametrize(("boot", "inherits"), [(2, True), (3, False)])
def test_kept_values_survive_a_second_restart_before_their_bucket_is_assigned(
    start, boot, inherits
):
    stopped_full(start)
    second = start()
    second.store.expect_inheritance(2)
    second.stop()
    third = start()
    third.store.dormant.recovery.confirm_succession(0, Succession(boot, epoch=2, generation=2))
    assert third.serve(3).missing(KEYS) == ([] if inherits else KEYS)
    assert ("were reassigned" in third.warm_restart.why_empty(third.store)) != inherits


def test_values_move_out_of_a_removed_file_and_spare_its_readers(start, monkeypatch):
    monkeypatch.setattr("p2pkv.server.lifecycle.warm_restart.MOVE_BYTES", 10 * KIB)
    first = start().serve(1)
    first.fill(KEYS)
    with first.map_as_client() as mapping:
        lent, before = slice(8 * KIB, 12 * KIB), bytes(mapping)
        first.warm_restart._stale_mappings.add([(lent.start, 4 * KIB)], first.boot)
        first.arena.path.unlink()
        first.stop()
        assert mapping[lent] == before[lent]
        assert not any(mapping[: lent.start] + mapping[lent.stop :])
        second = start().serve(2)
        assert (second.missing(KEYS), second.warm_restart.lent_bytes) == ([], 0)


def test_a_removed_file_that_cannot_be_moved_leaves_nothing(start, monkeypatch, caplog):
    first = start().serve(1)
    first.arena.path.unlink()
    monkeypatch.setattr("p2pkv.store.prefaulting.headroom", lambda: 0)
    first.stop()
    assert "could not be kept" in caplog.text
    assert not [*Path("/dev/shm").glob(f"p2pkv-n-{os.getpid()}-*")]
    assert not first.warm_restart.path.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be two users")
def test_a_new_user_keeps_its_memory_beside_that_of_the_former(start, cluster):
    stopped_full(start)
    os.seteuid(12345)
    try:
        second = start().serve(2)
        second.warm_restart.look_at_files()
        assert second.warm_restart.stranded_bytes >= MEMORY
        assert "not a file owned by this user" in second.warm_restart.why_empty(second.store)
        second.fill(KEYS)
        second.stop()
        assert [f.node_id for f in kept_memory.find_all() if f.cluster == cluster] == ["n", "n"]
        assert not start().serve(3).missing(KEYS)
    finally:
        os.seteuid(0)


def test_another_nodes_memory_is_stranded_after_an_hour(tmp_path):
    for cluster in "ours", "other":
        kept_memory.path_of(cluster, "away", tmp_path).write_bytes(bytes(MEMORY))
    now = time.time()
    assert kept_memory.stranded_bytes("ours", "n", now, tmp_path) == 0
    assert MEMORY <= kept_memory.stranded_bytes("ours", "n", now + 4000, tmp_path) < 2 * MEMORY


def test_clusters_of_one_name_each_keep_their_memory(start):
    lives = {name: start(cluster_id=name).serve(1) for name in "abc"}
    for name, life in lives.items():
        life.fill([name.encode()])
        life.stop()
    for name in "bca":
        life = start(cluster_id=name, is_first=False).serve(2)
        assert not life.missing([name.encode()])
        life.warm_restart.look_at_files()
        assert life.warm_restart.stranded_bytes < MEMORY


@pytest.mark.parametrize("other", ["live", "deleted", "deleted later", "too large"])
def test_a_cluster_with_another_etcd_keeps_its_memory_while_it_lives(
    start, monkeypatch, caplog, other
):
    with socket.socket() as etcd:
        etcd.bind(("127.0.0.1", 0))
        if "deleted" not in other:
            etcd.listen()
        first = start(etcd=etcd).serve(1)
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: 1.0)
            first.stop()
        if other == "too large":
            monkeypatch.setattr("p2pkv.server.lifecycle.other_clusters.headroom", lambda: 0)
        start(cluster_id="new", is_first=other != "deleted later")
        assert first.warm_restart.path.exists() == (other == "live")
        # A deleted cluster looks like one whose etcd is down, so the log says only what is known.
        assert ("no running etcd was found" in caplog.text) == ("deleted" in other)


# -- what is not


@pytest.mark.parametrize("epoch", [1, 3])
def test_kept_values_are_dropped_unless_the_bucket_resumes_in_the_next_epoch(start, epoch):
    stopped_full(start)
    second = start().serve(epoch)
    assert second.missing(KEYS) == KEYS
    assert (second.stats.dormant, second.store.dormant.recovery.outdated) == (0, PAGES)


def test_kept_values_are_dropped_after_an_etcd_restore(start):
    stopped_full(start)
    assert start(mark="restored").serve(2).missing(KEYS) == KEYS


@pytest.mark.parametrize(
    ("change", "why"),
    [({"cluster_id": "other"}, "no running etcd"), ({"receipt": 8}, "etcd has lost data")],
)
def test_memory_that_cannot_be_trusted_is_freed_with_its_reason(start, caplog, change, why):
    stopped_full(start)
    second = start(**change)
    assert (second.stats.dormant, second.warm_restart.path.exists()) == (0, False)
    assert why in caplog.text


def test_a_crash_after_an_adoption_leaves_nothing_to_adopt(start):
    stopped_full(start)
    assert not start().warm_restart.path.exists()
    assert start().stats.dormant == 0


def damage(path, back, data):
    with path.open("r+b") as file:
        file.seek(-back, os.SEEK_END)
        file.write(data)


@pytest.mark.parametrize(
    ("harm", "why"),
    [
        (lambda path: damage(path, 16, b"\x02"), "it has format 2"),
        (lambda path: damage(path, 50, b"\xff"), "inventory is damaged"),
        (lambda path: damage(path, 29, b"\x7f"), "inventory is damaged"),
        (lambda path: os.truncate(path, MEMORY), "no inventory"),
        (lambda path: os.truncate(path, 0), "no inventory"),
        (lambda path: path.chmod(0o666), "other users"),
    ],
)
def test_a_corrupt_kept_memory_file_is_freed_and_the_reason_is_logged(
    start, cluster, caplog, harm, why
):
    stopped_full(start)
    harm(path := kept_memory.path_of(cluster, "n"))
    assert (start().stats.dormant, path.exists()) == (0, False)
    assert why in caplog.text


@pytest.mark.parametrize("seed", range(40))
def test_a_malformed_inventory_leaves_a_sound_store(start, seed):
    first, rng = start().serve(1), random.Random(seed)
    first.fill(KEYS, ttl_ms=10**6)
    inventory = first.store.dormant.inventory(first.now)
    rows = bytearray(inventory.rows)
    for _ in range(rng.choice([1, 5, 50])):
        rows[rng.randrange(len(rows))] = rng.choice([0, 0x40, 0xCD, 0xCF, rng.randrange(256)])
    first.store.close()
    notes, arena = first.store.dormant.notes, first.arena
    earlier = Earlier(bytes(rows), inventory.version, notes, first.now, arena.address, MEMORY)
    first.store = Store(
        arena,
        bucket_count=1,
        metadata_limit_bytes=MIB,
        lineage=lambda: Lineage("", 0),
        earlier=earlier,
    )
    assert len(first.serve(2).missing(KEYS)) <= PAGES  # `missing` compares the bytes of the others.
    first.fill(named(range(2 * PAGES), "new"))
    first.store.validate()


@pytest.mark.parametrize(
    "wrong", [{"memory": 1 << 50}, {"memory": 8 * MIB, "metadata_limit_bytes": 512}]
)
def test_a_start_that_fails_leaves_the_memory_as_it_was(start, cluster, wrong):
    stopped_full(start)
    path = kept_memory.path_of(cluster, "n")
    blocks = path.stat().st_blocks
    with pytest.raises(ConfigError):
        start(**wrong)
    assert path.stat().st_blocks == blocks
    assert not start().serve(2).missing(KEYS)


# -- clients of the earlier process


def test_a_reservation_stays_unused_while_its_client_has_the_memory_mapped(start):
    first = start().serve(1)
    client, reserved = first.map_as_client(), first.store.reserve(8 * KIB, 8 * KIB, first.now)
    first.stop()
    for epoch in (2, 3):
        life = start().serve(epoch)
        life.fill(KEYS)
        client[reserved.start : reserved.start + reserved.size] = b"\xff" * reserved.size
        life.warm_restart.release_returned(life.store)
        assert len(life.missing(KEYS)) == 2
        assert life.warm_restart.lent_bytes == 8 * KIB
        if epoch == 2:
            life.stop()
    client.close()
    life.warm_restart.release_returned(life.store)
    life.fill(life.missing(KEYS))
    assert not life.missing(KEYS)


def test_a_view_stays_whole_and_its_value_is_kept_too(start):
    first = start().serve(1)
    first.fill(KEYS)
    with first.map_as_client() as client:
        [viewed] = first.find(KEYS[-1], hold=True)
        first.stop()
        second = start().serve(2)
        assert second.missing(KEYS) == KEYS[:1]
        second.fill(named(range(2 * PAGES), "new"))
        assert client[viewed.offset : viewed.offset + PAGE] == value_of(KEYS[-1], PAGE)


def test_a_reservation_of_a_client_without_mapping_locks_is_never_reused(start):
    first = start(memory=MIB).serve(1)
    first.store.reserve(8 * KIB, 8 * KIB, first.now)
    first.boot = FOR_GOOD  # Version 0.3 lists the parts so once a client of 0.2 has come.
    first.stop()
    start(memory=MIB).serve(2).stop()
    third = start(memory=MIB)
    third.warm_restart.release_returned(third.store)
    assert third.warm_restart.lent_bytes == 8 * KIB


@pytest.mark.parametrize("viewed", [slice(3, None, 8), slice(4, None, 7)])
def test_views_cost_no_value_when_a_lowered_limit_is_raised_again(start, viewed):
    """In both cases views lie beyond the lower limit. In the second, one lies at that limit."""
    first = start().serve(1)
    first.fill(KEYS)
    with first.map_as_client() as client:
        views = first.find(*KEYS[viewed], hold=True)
        first.stop()
        second = start(memory=MEMORY // 2).serve(2)
        missing = second.missing(KEYS)
        assert len(missing) <= PAGES // 2 + 5
        second.stop()
        third = start().serve(3)
        assert third.missing(KEYS) == missing
        third.fill(named(range(2 * PAGES), "new"))
        assert all(client[o.offset : o.offset + PAGE] == value_of(o.key, PAGE) for o in views)
    third.warm_restart.release_returned(third.store)
    third.fill(KEYS)
    assert not third.missing(KEYS)


def test_the_earlier_index_stays_readable_until_its_clients_have_gone(start):
    first = start().serve(1)
    client, (at, _) = first.map_as_client(), first.arena.index_place
    head = os.pread(first.arena.fd, 16, at)
    first.stop()
    second = start(memory=2 * MEMORY)
    second.warm_restart.release_returned(second.store)
    assert os.pread(second.arena.fd, 16, at) == head != bytes(16)
    client.close()
    second.warm_restart.release_returned(second.store)
    assert os.pread(second.arena.fd, 16, at) == bytes(16)


def test_a_value_that_is_not_kept_has_no_header_for_a_late_reader(start):
    first = start().serve(1)
    first.fill(KEYS[:2])
    [held] = first.find(KEYS[0], hold=True)
    first.delete(KEYS[0])
    [sealed] = first.allocate(b"sealed")
    first.store.seal_batch([sealed])
    first.stop()
    view = start().arena.view
    assert (read_header(view, held.offset), read_header(view, sealed.offset)) == (None, None)


# -- a learner


def test_a_learner_keeps_only_confirmed_values_and_takes_the_primarys_ttl_and_pins(start):
    first = start().serve(1)
    first.fill(KEYS[:3])
    same, other, _ = first.find(*KEYS[:3])
    first.store.keeps_dropped = True
    assert first.store.drop_bucket(0) == 0
    first.stop()
    second = start().serve(0)
    offered = [
        Entry(same.key, PAGE, 5000, SOFT_PIN, stamp=same.stamp),
        Entry(other.key, PAGE, stamp=other.stamp + 1),
    ]
    second.store.dormant.confirm(0, offered, second.now)
    second.store.learned(0)
    assert second.missing(KEYS[:3]) == KEYS[1:3]
    [found] = second.find(same.key)
    assert (found.flags, found.expires_at) == (SOFT_PIN, second.now + 5 * S)
    assert second.stats.dormant == 0


def changed_elsewhere(change, epoch=2):
    """Returns the tombstones of a bucket that has started anew on another node."""
    with Keyed() as other:
        other.store.drop_bucket(0)
        other.store.open_bucket(0, epoch)
        change(other)
        return other.store.tombstones(0)


def put_and_expire(kv):
    kv.put(KEYS[0], flags=WRITE_ONCE)
    kv.store.expire_batch([0], KEYS[:1], S, kv.now)


@pytest.mark.parametrize(
    ("change", "epoch", "missing"),
    [
        (lambda kv: kv.put(KEYS[0], flags=WRITE_ONCE), 2, []),
        (lambda kv: kv.delete(KEYS[0]), 2, KEYS[:1]),
        (lambda kv: kv.put(KEYS[0]), 2, KEYS[:1]),
        (put_and_expire, 2, KEYS[:1]),
        (lambda kv: kv.store.delete_range(0, b"k0", kv.now), 2, KEYS[:8]),
        (lambda kv: None, 3, KEYS[:8]),
    ],
)
def test_a_late_rejoin_keeps_only_write_once_values_without_a_tombstone(
    start, change, epoch, missing
):
    first = start().serve(1)
    first.fill(KEYS[:8], flags=WRITE_ONCE)
    first.put(b"plain")
    first.stop()
    second = start().serve(0)
    if tombstones := changed_elsewhere(change, epoch):
        second.store.set_tombstones(0, tombstones)
    second.store.learned(0)
    assert second.missing([*KEYS[:8], b"plain"]) == [*missing, b"plain"]


def test_a_tenants_range_delete_drops_only_its_own_values_at_a_late_rejoin(start):
    deleter, other = prefix_of(1, bytes(5)), prefix_of(2, bytes(5))
    keys = [deleter + b"k", other + b"k", b"k"]
    first = start().serve(1)
    first.fill(keys, flags=WRITE_ONCE)
    first.stop()
    second = start().serve(0)
    tombstones = changed_elsewhere(lambda kv: kv.store.delete_range(0, deleter, kv.now))
    second.store.set_tombstones(0, tombstones)
    second.store.learned(0)
    assert second.missing(keys) == keys[:1]


def test_tombstones_of_an_unknown_size_are_ignored(start):
    store = start().serve(0).store
    store.set_tombstones(0, Tombstones(2, bytes(8192)))
    assert store.tombstones(0) is None


# -- the command


def test_the_command_lists_and_frees_kept_memory(start, cluster):
    def memory(*arguments):
        return CliRunner().invoke(app, ["memory", "--cluster", cluster, *arguments])

    stopped_full(start)
    [row] = json.loads(memory("--json").stdout)
    assert (row["node"], row["values"], row["freed"]) == ("n", PAGES, False)
    assert row["taken_bytes"] >= MEMORY
    assert cluster in memory().stdout
    assert memory("other", "--free").exit_code != 0
    assert memory("n", "--free").exit_code == 0
    assert "No node has kept memory" in memory().stdout
    assert start().stats.dormant == 0


def test_the_command_frees_the_memory_of_a_killed_node(tmp_path, monkeypatch):
    # In /dev/shm, any node that starts beside this test would free it first.
    monkeypatch.setattr(arenas, "find_stale", partial(arenas.find_stale, tmp_path))
    (killed := tmp_path / "p2pkv-killed-1-999999999-0").write_bytes(bytes(MEMORY))
    [row] = json.loads(CliRunner().invoke(app, ["memory", "killed", "--json"]).stdout)
    assert (row["path"], row["taken_bytes"] >= MEMORY, killed.exists()) == (str(killed), True, True)
    assert CliRunner().invoke(app, ["memory", "killed", "--free", "--cluster=c"]).exit_code == 0
    assert not killed.exists()


# -- buckets that are too large for one step


def in_steps(life, monkeypatch):
    """Makes a step pass 8 values, and returns the list of calls that wait for the event loop."""
    calls = []
    monkeypatch.setattr(backlog, "STEP_VALUES", 8)
    life.store.backlog.values_max, life.store.backlog.call_soon = 8, calls.append
    return calls


def test_a_large_bucket_is_recovered_and_dropped_incrementally_and_in_order(start, monkeypatch):
    stopped_full(start)
    life = start()
    calls = in_steps(life, monkeypatch)
    life.store.open_bucket(0, 2)
    life.store.drop_bucket(0)
    life.store.open_bucket(0, 3)
    counts = []
    while 0 in life.store.backlog:
        counts.append(life.stats.objects)
        assert life.missing(KEYS) == KEYS
        life.store.validate()
        calls.pop()()
    assert counts == [*range(8, PAGES, 8), *range(PAGES, 0, -8)]
    assert life.missing(KEYS) == KEYS
    assert life.put(b"new") == [Status.OK]


@pytest.mark.parametrize("promoted", [False, True])
def test_a_value_deleted_during_a_late_rejoin_stays_deleted(start, monkeypatch, promoted):
    stopped_full(start, flags=WRITE_ONCE)
    life = start()
    in_steps(life, monkeypatch)
    life.store.open_bucket(0)
    life.store.set_tombstones(0, Tombstones(2))
    life.store.learned(0)
    life.delete(KEYS[-1])
    if promoted:
        life.store.set_tombstones(0, Tombstones(3))
    life.store.backlog.finish()
    assert life.missing(KEYS) == (KEYS[8:] if promoted else KEYS[-1:])
    assert life.stats.dormant == 0


def test_a_reset_keeps_the_write_once_values_in_steps(start, monkeypatch):
    life = start().serve(1)
    life.fill(KEYS[::2], flags=WRITE_ONCE)
    life.fill(KEYS[1::2])
    calls = in_steps(life, monkeypatch)
    life.store.keep_write_once(0, 5)
    assert life.stats.dormant == 8
    while calls:
        calls.pop()()
    assert (life.missing(KEYS), life.stats.dormant) == (KEYS[1::2], 0)


async def test_a_failed_job_keeps_its_bucket_unserved_and_ends_the_node(start, monkeypatch):
    stopped_full(start)
    life = start()
    calls, store = in_steps(life, monkeypatch), life.store
    watching = asyncio.create_task(_watch_backlog(store.backlog))
    await asyncio.sleep(0)
    store.open_bucket(0, 2)
    store.backlog.add(0, store._jobs.open(0, 3))
    for go_on in lambda: [call() for call in calls], store.backlog.finish:
        with pytest.raises(RuntimeError, match="cannot be opened"):
            go_on()
    calls[-1]()
    assert 0 in store.backlog
    with pytest.raises(RuntimeError, match="cannot be opened"):
        await watching
