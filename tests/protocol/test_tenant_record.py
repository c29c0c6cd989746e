"""The record of the tenants, their key files, and the division of what a node has."""

from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from keyside import NEW, OLD

from p2pkv.cluster.etcd._etcd_pb2 import KeyValue
from p2pkv.cluster.metadata.etcd_view import Decoder, Keys
from p2pkv.cluster.metadata.records import View
from p2pkv.errors import InvalidArgument
from p2pkv.protocol import tenant_limits, tenants
from p2pkv.protocol.tenants import TENANTS_MAX, Tenants
from p2pkv.transport.cluster_key import KeyFile, Purpose, parse, render_for_tenant, tenant_keys


def add(record, name, **fields):
    return tenants.added(record, name, bytes([0, 0, 0, *divmod(record.version, 128)]), **fields)


TWO = add(add(Tenants(), "a", memory_min=0.5), "b", generation=1)
KEYS = Keys("c")
RECORD = msgspec.json.encode(tenants.without(add(TWO, "c"), "c"))
FILE = render_for_tenant((NEW, OLD), "c", TWO.named("b"), seeds=["tcp://127.0.0.1:1"]).encode()
EDITS = st.lists(
    st.tuples(
        st.floats(0, 1),
        st.integers(0, 3),
        st.binary(max_size=3) | st.sampled_from([b"9", b'"', b"-", b"A"]),
    ),
    min_size=1,
    max_size=3,
)


def edited(text, edits):
    for where, cut, new in edits:
        at = int(where * len(text))
        text = text[:at] + new + text[at + cut :]
    return text


def test_a_tenant_gets_the_slot_that_has_been_free_the_longest():
    record = Tenants()
    for n in range(TENANTS_MAX - 1):
        record = add(record, f"t{n + 1}")
    record = tenants.without(tenants.without(record, "t9"), "t3")
    for name in "xyz":
        record = add(record, name)
    assert [record.named(name).slot for name in "xyz"] == [TENANTS_MAX, 9, 3]
    with pytest.raises(InvalidArgument, match="at most 127"):
        add(record, "more")


def test_guaranteed_shares_may_total_100_percent_despite_rounding():
    record = Tenants()
    for n, percent in enumerate((33, 56, 11)):
        record = add(record, f"t{n}", disk_min=percent / 100)
    with pytest.raises(InvalidArgument, match="disk would add up to 101%"):
        add(record, "more", disk_min=0.01)


def test_a_change_to_a_restored_record_undoes_no_removal_and_no_rotation():
    known = tenants.changed(tenants.without(TWO, "a"), "b", generation=2, oldest_generation=2)
    assert tenants.merged(known, TWO) == tenants.merged(TWO, known) == known
    found = add(add(add(TWO, "x"), "y"), "z")
    merged = tenants.merged(known, found)
    assert [t.name for t in merged.present] == ["b", "x", "y", "z"]
    assert list(merged.named("b").generations) == [2]
    assert merged.version > found.version
    assert tenants.merged(known, merged) == tenants.merged(found, merged) == merged


def trust(record, trusted, unix_time=0):
    return tenants.changed(record, "a", trusted=trusted, unix_time=unix_time)


def reshared(record, times):
    for _ in range(times):
        record = tenants.changed(record, "b", memory_max=0.5)
    return record


def as_written_by_0_7(record):
    fields = msgspec.to_builtins(record)
    for tenant in fields["present"]:
        del tenant["trust_changed"]
    return msgspec.convert(fields, Tenants)


TRUSTING = trust(TWO, True, 100)
MERGES = pytest.mark.parametrize(
    "merge",
    [
        tenants.merged,
        tenants.recovered,
        lambda known, found: tenants.with_revocations(found, known),
    ],
    ids=["running", "starting", "unsigned copy"],
)


@MERGES
@pytest.mark.parametrize("changes", range(4))
@pytest.mark.parametrize("unix_time", [50, 200])
def test_withdrawn_trust_stays_withdrawn_whichever_record_is_ahead(merge, changes, unix_time):
    pair = trust(TRUSTING, False, unix_time), reshared(TRUSTING, changes)
    for known, found in pair, pair[::-1]:
        result = merge(known, found)
        assert not result.named("a").trusted
        assert merge(known, result) == tenants.merged(found, result) == result


@MERGES
def test_the_later_change_of_trust_applies(merge):
    withdrawn = trust(TRUSTING, False, 200)
    granted = trust(withdrawn, True, 300)
    assert merge(withdrawn, granted) == granted
    assert not merge(granted, trust(TRUSTING, False, 400)).named("a").trusted


@MERGES
def test_trust_is_ordered_by_version_where_an_older_release_has_written(merge):
    old, withdrawn = as_written_by_0_7, trust(TRUSTING, False, 200)
    granted = old(trust(withdrawn, True))
    assert merge(withdrawn, granted) == granted
    assert not merge(old(withdrawn), old(TRUSTING)).named("a").trusted
    assert not merge(withdrawn, reshared(old(TRUSTING), 3)).named("a").trusted
    assert not merge(old(reshared(TRUSTING, 3)), withdrawn).named("a").trusted


def test_an_unsigned_copy_grants_nothing_and_outranks_no_running_node():
    assert tenants.with_revocations(TWO, add(TRUSTING, "c")) == TWO
    known = tenants.without(TWO, "b")
    assert tenants.merged(known, tenants.with_revocations(Tenants(), known)) == known


def test_a_starting_node_restores_lost_tenants_but_displaces_no_new_one():
    known = add(add(reshared(TWO, 3), "same-slot"), "lost")
    assert tenants.recovered(known, TWO) == known
    result = tenants.recovered(known, add(TWO, "new"))
    assert [tenant.name for tenant in result.present] == ["a", "b", "new", "lost"]
    later = tenants.without(result, "new")
    assert tenants.recovered(known, later) == later


def rotated(record, unix_time, seed=0):
    tenant = record.named("a")
    new = tenants.next_generation(tenant, unix_time, Random(seed))
    return tenants.changed(record, "a", **tenants.accepting(new, tenant.generation))


def retired(record):
    return tenants.changed(record, "a", **tenants.accepting(record.named("a").generation))


@pytest.mark.parametrize("later", [2e9 + 60, 2e9, 0])
def test_a_rotation_after_a_restore_makes_a_new_key_whatever_the_clock_says(later):
    leaked = retired(rotated(TWO, 2e9))
    known, again = retired(rotated(leaked, 2e9)), rotated(TWO, later, seed=1)
    assert leaked.named("a").generation not in again.named("a").generations
    for merged in tenants.merged(known, again), tenants.merged(again, known):
        accepted = merged.named("a").generations
        assert accepted[-1] == known.named("a").generation
        assert (again.named("a").generation in accepted) == (later > 2e9)


def test_the_previous_release_finds_only_the_new_key_in_a_rotation():
    record = rotated(TWO, 2e9)
    assert record.named("a").generations[1:] == (0,)
    assert tenants.merged(TWO, record) == record
    fields = msgspec.to_builtins(record)
    del fields["present"][0]["previous_generation"]
    assert msgspec.convert(fields, Tenants).present == retired(record).present


@pytest.mark.parametrize(
    ("before", "change", "disk"),
    [
        ({}, {"memory_min": 0.2, "memory_max": 0.6}, (0.2, 0.6)),
        ({"memory_min": 0.9, "disk_min": 0.9}, {"memory_min": 0.1}, (0.1, 1)),
        ({"disk_min": 0.3}, {"memory_min": 0.1}, (0.3, 1)),
        ({}, {"memory_min": 0.2, "disk_min": 0}, (0, 1)),
        ({"disk_max": 0}, {"memory_min": 0.2}, (0, 0)),
    ],
)
def test_disk_shares_follow_memory_shares_unless_set_separately(before, change, disk):
    tenant = tenants.with_shares(add(Tenants(), "a", **before), "a", **change).named("a")
    assert (tenant.disk_min, tenant.disk_max) == disk


@given(EDITS)
def test_a_corrupt_record_is_rejected_or_still_valid(edits):
    stored = KeyValue(key=KEYS.tenants, value=edited(RECORD, edits))
    record = Decoder(KEYS, quiet=True).view(1, [stored], View()).tenants
    assert sum(tenant.memory_min for tenant in record.present) <= 1.001
    for tenant in record.present:
        assert 1 <= tenant.slot <= TENANTS_MAX
        assert len(tenant_keys((NEW,), tenant, False)) in (1, 2)
    assert tenants.merged(record, TWO).version >= TWO.version


@given(EDITS)
def test_the_error_for_a_corrupt_key_file_reveals_no_secret(edits):
    keys, complaint = (), ""
    try:
        keys = parse(edited(FILE, edits))
    except ValueError as e:
        complaint = str(e)
    assert not any(key.secret.hex()[:8] in complaint for key in parse(FILE))
    for key in keys:
        assert (len(key.secret), len(key.nodes), tenants.is_prefix(key.prefix)) == (32, 32, True)


def test_a_truncated_key_file_is_rejected():
    for end in range(len(FILE) - 1):
        with pytest.raises(ValueError, match=r"again|upgrade"):
            parse(FILE[:end])


def test_tenant_keys_are_distinct_and_their_file_holds_no_cluster_secret():
    keys = [k for t in TWO.present for only in (0, 1) for k in tenant_keys((NEW, OLD), t, only)]
    assert len({key.secret for key in keys}) == len(keys) == 12
    assert keys[0].id == "d1553413"  # Other versions derive the same.
    for secret in NEW.secret, *map(NEW.derive, Purpose):
        assert secret.hex().encode() not in FILE


def test_a_running_client_keeps_its_tenant_and_permission(tmp_path):
    path = tmp_path / "key"
    path.touch(0o600)
    path.write_bytes(FILE)
    file = KeyFile(str(path))
    for name, read_only in ("a", False), ("b", True):
        path.write_text(render_for_tenant((NEW,), "c", TWO.named(name), read_only))
        assert file.reload() == parse(FILE)


@given(st.lists(st.tuples(st.sampled_from([1, 2]), st.integers(1, 600))))
def test_whatever_others_take_a_tenant_can_hold_its_guarantee(wishes):
    held = {1: 0, 2: 0}
    for slot, wish in wishes:
        held[slot] += min(wish, tenant_limits.bytes_left(TWO, 1200, held, slot))
        assert held[1] + tenant_limits.bytes_left(TWO, 1200, held, 1) >= 700
        assert held[2] + tenant_limits.bytes_left(TWO, 1200, held, 2) >= 100
        assert sum(held.values()) <= 1100
