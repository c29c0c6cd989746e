"""What a node that was stopped during a take-over may bring into the new etcd."""

from msgspec.structs import replace

from p2pkv.cluster.metadata.local_metadata import (
    Claims,
    OperatorRecords,
    caught_up,
    claims_of_founder,
    held_by,
    homecomings,
)
from p2pkv.cluster.metadata.records import BucketRecord, EtcdHistory, Versioned, View
from p2pkv.protocol import tenants
from p2pkv.types import Member

A, B, C = (Member(node, 1) for node in "abc")


def view_of(revision, *in_sync, assigned="ab", epoch=1, generation=1):
    record = BucketRecord(
        epoch=epoch,
        generation=generation,
        primary=in_sync[0],
        in_sync=in_sync,
        assigned=tuple(assigned),
    )
    return View(buckets={0: Versioned(record, revision)})


OF_A, OF_B = (held_by(member, view_of(5, A, B), {0}, {}) for member in (A, B))


def test_a_bucket_stays_in_local_metadata_only_while_assigned_in_the_same_generation():
    assert held_by(A, view_of(6, B), (), OF_A) == OF_A != {}
    assert not held_by(A, view_of(6, B, assigned="bc"), (), OF_A)
    assert not held_by(A, view_of(6, B, generation=2), (), OF_A)
    assert not held_by(A, view_of(5, A), (), {})


def test_a_local_record_is_dropped_if_a_survivor_has_a_newer_one_or_holds_the_bucket():
    def beside(founder, known):
        return Claims().raised(claims_of_founder(known, {founder})).raised({0: 5}).unrivalled(OF_A)

    assert beside("c", view_of(5, A, B)) == {0}
    assert not beside("c", view_of(6, B))
    assert not beside("b", view_of(5, A, B))


def test_a_returning_primary_outranks_its_backup_and_never_reclaims_a_reset_bucket():
    def asks(member, held, view):
        return bool(homecomings(member, held, replace(view, history=EtcdHistory(base=100))))

    assert asks(B, OF_B, View())
    assert asks(B, OF_B, view_of(102, A, B, epoch=5))
    assert asks(A, OF_A, view_of(102, B, epoch=5))
    assert not asks(B, OF_B, view_of(102, A, epoch=5))
    assert not asks(A, {0: replace(OF_A[0], revision=500)}, view_of(102, C, epoch=101))


def test_newer_local_metadata_does_not_undo_later_operator_changes():
    none = tenants.Tenants()
    noted, since = (tenants.added(none, name, name.encode()) for name in ("noted", "since"))
    taken, newer = OperatorRecords(5, 1, none), OperatorRecords(9, 2, noted)
    assert caught_up(View(copies=1), taken, newer) == newer
    result = caught_up(View(copies=3, tenants=since), taken, newer)
    assert (result.revision, result.copies, result.tenants.present) == (9, 3, since.present)


def test_newer_local_metadata_revokes_trust_and_adds_tenants_despite_an_operator_change():
    taken = tenants.added(tenants.Tenants(), "team", b"11111", trusted=True)
    noted = tenants.added(tenants.changed(taken, "team", trusted=False), "late", b"22222")
    since = View(copies=1, tenants=tenants.changed(taken, "team", memory_max=0.5))
    result = caught_up(since, OperatorRecords(5, 1, taken), OperatorRecords(9, 1, noted)).tenants
    team, late = result.present
    assert (team.trusted, team.memory_max, late.name) == (False, 0.5, "late")
    assert tenants.recovered(noted, result) == result
