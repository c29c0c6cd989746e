"""What a node reports for `p2pkv du`, over a real store and disk."""

from collections import Counter

import pytest
from nodeside import KIB, Host, answered
from tiered import Tiered

from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.calls.operations import totals
from p2pkv.protocol import wire
from p2pkv.protocol.tenants import prefix_of
from p2pkv.protocol.wire import Group, Kind, PutOptions
from p2pkv.store.arena import Arena
from p2pkv.store.objects import extent_bytes
from p2pkv.testing.waiting import until

SMALL = extent_bytes(1)


@pytest.fixture
def host():
    with Arena.create(64 * KIB, prefault=True) as arena:
        host = Tiered(arena, "all", segments=64)
        yield host
        host.store.close()
        host.disk.close()


async def summed(host, prefix=b"", responses=None):
    tally, cursor = totals.PrefixTally(prefix), b""
    while True:
        waiting = host.begin(Kind.SUM, wire.Sum(prefix, cursor))
        await until(lambda waiting=waiting: waiting.response or host.work(), "a response")
        body = answered(waiting.response, Kind.SUMMED)
        tally.add(body.groups)
        if responses is not None:
            responses.append(body)
        if not (cursor := body.cursor):
            return tally.groups


async def keys_by_name(host, prefix=b""):
    return {name: group.keys for name, group in (await summed(host, prefix)).items()}


async def test_a_key_counts_once_and_its_bytes_wherever_they_are(host):
    host.stow({b"a/on disk": bytes(100), b"b:on disk": bytes(7), b"a/in both": b"x"})
    host.put({b"a/pinned": b"x"}, PutOptions(hard_pin=True))
    host.put({b"a/soft": b"x"}, PutOptions(soft_pin=True))
    host.put({b"b:for a while": b"x"})
    host.statuses(Kind.PIN, wire.Pin([b"b:for a while"], 60_000))
    assert host.read(b"a/in both") == b"x"
    assert await summed(host) == {
        b"a/": Group(b"a/", 4, 3 * SMALL, 101, SMALL),
        b"b:": Group(b"b:", 2, SMALL, 7, SMALL),
    }
    assert host.store.stats().hard_pinned_bytes == 2 * SMALL
    assert host.disk.metrics().read_blocks == 1, "only the get has read a value"


async def test_keys_are_grouped_by_the_component_after_the_prefix(host):
    keys = [b"a", b"a/", b"a/b", b"a/b/c", b"a/b:d", b"a//e/f", b"/g/h"]
    host.stow(dict.fromkeys(keys[::2], b"x"))
    host.put(dict.fromkeys(keys[1::2], b"x"))
    host.write_to_disk(b"i" * 255 + b"/", b"x")
    assert await keys_by_name(host) == {b"": 2, b"a/": 5, b"/g/": 1}
    assert await keys_by_name(host, b"a/") == {b"": 2, b"b/": 1, b"b:": 1, b"/e/": 1}
    assert await keys_by_name(host, b"i") == {b"i" * 254 + b"/": 1}
    assert await keys_by_name(host, b"none") == {}


async def test_engines_blocks_are_grouped_by_their_fingerprint(host):
    models = [Fingerprint(model=m, dtype="d", block_tokens=1, layout="l") for m in "ab"]
    one, other = map(BlockKeys, models)
    entry = one.entry_head(b"1")
    host.put(dict.fromkeys([*one.of([b"1", b"2"]), *other.of([b"1"]), entry, b"kv:{x}"], b"x"))
    assert await keys_by_name(host) == {
        one.prefix.encode(): 2,
        other.prefix.encode(): 1,
        entry.partition(b".")[0] + b".": 1,
        b"kv:": 1,
    }
    assert await keys_by_name(host, one.prefix.encode()) == {b"": 2}


async def test_expired_values_and_tenants_values_are_left_out(host):
    theirs = prefix_of(1, b"12345")
    host.write_to_disk(theirs + b"a/b", b"x")
    host.put({b"short/lived": b"x"}, PutOptions(ttl_ms=1))
    host.now += 10**9
    assert await summed(host) == {}
    for body in wire.Sum(theirs, b""), wire.Sum(b"", b"short"):
        assert host.begin(Kind.SUM, body).response[0] == Kind.ERROR


async def test_a_disk_with_more_groups_than_fit_into_a_response_is_summed_exactly(
    host, monkeypatch
):
    monkeypatch.setattr("p2pkv.server.requests.totals.WORK_NS", 1 << 62)
    for number in range(2500):
        host.write_to_disk(b"%d/key" % number, b"")
        host.work()
    blocks, responses = list(host.disk.blocks(None, host.now)), []
    groups = await summed(host, b"", responses)
    assert {n: g.keys for n, g in groups.items()} == Counter(b.key[:-3] for b in blocks)
    assert max(len(body.groups) for body in responses) == 2048


async def test_a_large_memory_is_summed_in_steps_and_a_request_may_be_repeated(monkeypatch):
    monkeypatch.setattr("p2pkv.server.requests.totals.WORK_NS", 0)
    with Arena.create(2048 * KIB, prefault=True) as arena:
        host = Host(arena, metadata_limit_bytes=4096 * KIB)
        for start in range(0, 5000, 10):
            host.put({b"a/%d" % number: b"x" for number in range(start, start + 10)})
        first = answered(host.ask(Kind.SUM, wire.Sum(b"", b"")), Kind.SUMMED)
        for _ in range(2):
            last = answered(host.ask(Kind.SUM, wire.Sum(b"", first.cursor)), Kind.SUMMED)
            assert (first.groups[0].keys + last.groups[0].keys, last.cursor) == (5000, b"")
        again = answered(host.ask(Kind.SUM, wire.Sum(b"", b"")), Kind.SUMMED)
        assert again.cursor[8:] != first.cursor[8:], "a cursor does not show its position"
        host.store.close()


def test_a_client_keeps_the_largest_groups_and_an_exact_total(monkeypatch):
    monkeypatch.setattr(totals, "GROUPS_MAX", 4)
    tally = totals.PrefixTally(b"")
    tally.add(Group(name, 1, size, 0, 0) for size, name in enumerate([b"", b"a", b"b", b"c"]))
    assert tally.is_exact
    tally.add([Group(b"d", 1, 0, 9, 0)])
    assert (list(tally.groups), tally.is_exact) == ([b"d", b"c", b""], False)
    assert totals.total(tally.groups.values()) == Group(b"", 5, 6, 9, 0)
