"""The steps of the proofs in ``fencing.py`` and ``histories.py`` that involve a real etcd.

The simulator has its own model of etcd, so it runs none of this code.
"""

import asyncio
import copy
from contextlib import aclosing
from random import Random
from unittest.mock import AsyncMock

import pytest
from clusters import LONG_S
from etcd_races import DelayedCall, Metadata, record
from msgspec.structs import force_setattr, replace

from p2pkv.clock import SECOND_NS, monotonic, seconds
from p2pkv.cluster.etcd.term_files import TermFiles
from p2pkv.cluster.etcd.terms import Term
from p2pkv.cluster.membership.fencing import Fencing
from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.cluster_view import ClusterView
from p2pkv.cluster.metadata.etcd_buckets import ChangeOutcome, ChangeResult
from p2pkv.cluster.metadata.etcd_follower import Replaced
from p2pkv.cluster.metadata.etcd_view import Declared
from p2pkv.cluster.metadata.metadata_restore import MetadataRestore
from p2pkv.cluster.metadata.records import BucketChange, Meta, NodeRecord
from p2pkv.cluster.metadata.voting import Voting
from p2pkv.config import local
from p2pkv.errors import AuthorityUnavailable, Conflict
from p2pkv.protocol import wire
from p2pkv.server.lifecycle.etcd_switchover import EtcdSwitchover
from p2pkv.server.lifecycle.term_exchange import TermExchange, TermQuestion
from p2pkv.testing.waiting import until
from p2pkv.types import Member

A, B = Member("a", 1), Member("b", 1)
CONFIG = local(node_id="a")
UNIX_TIME = 1_700_000_000


class Registered:
    """The node a, which follows etcd and is the primary of bucket 0."""

    async def start(self, metadata):
        self.metadata, self.renewed, self.skipped_ns = metadata, asyncio.Event(), 0
        self.authority = EtcdAuthority(
            metadata.config,
            metadata.cluster,
            clock=lambda: monotonic() + self.skipped_ns,
            on_renewed=self.renewed.set,
            calendar=lambda: UNIX_TIME,
        )
        self.client = metadata.clients[-1]
        await metadata.enter_async_context(self.authority)
        await self.authority.ensure_meta(Meta(bucket_count=1, hash_scheme="x", cluster_id="f"))
        await self.authority.register("a", NodeRecord(boot=0, control=()))
        await metadata.write(record(A))
        self.view = await self.authority.load()
        self.cluster_view = ClusterView(A, self.view, "f")
        self.fencing = Fencing(CONFIG, A)
        self.fencing.register([A], self.view.revision)
        await metadata.spawn(self.follow())
        await until(lambda: self.client.witness and not self.client.witness.in_doubt)
        self.follower = self.client.witness
        return self

    async def follow(self):
        async with aclosing(self.authority.follow(self.view)) as deltas:
            async for delta in deltas:
                self.cluster_view.take_delta(delta)

    async def sees(self, new):
        revision = await self.metadata.write(new)
        await until(lambda: self.view.revision >= revision)

    def next_epoch(self):
        return [BucketChange(0, self.view.buckets[0].mod_revision, record(A, epoch=2))]

    async def start_restore(self):
        restore = MetadataRestore(self.authority, self.cluster_view, self.renewed, Random())
        await self.metadata.spawn(restore.run())

    async def register_again(self):
        await self.metadata.expire("a")
        await self.authority.update_node()

    async def makes_contact(self):
        before = monotonic()
        await self.authority.make_contact()
        return self.authority.contact_ns >= before

    def is_a_majority(self):
        """Returns True if the node would keep serving if it lost etcd and all peers now."""
        fencing, contact = copy.deepcopy(self.fencing), self.authority.contact_ns
        deadline = contact + seconds(CONFIG.fence_after_s)
        fencing.beat(deadline, contact)
        return fencing.may_serve(deadline + 1, contact)


@pytest.fixture
async def metadata(etcd):
    async with Metadata(etcd) as metadata:
        yield metadata


@pytest.fixture
async def a(metadata):
    return await Registered().start(metadata)


# -- what counts as a contact


async def reset_succeeds(a, revision):
    reset = BucketChange(0, revision, record(B, epoch=9, generation=2))
    [outcome] = await a.authority.update_buckets([reset])
    return outcome.won


@pytest.mark.parametrize("is_lost", [False, True], ids=["rewritten", "first rewrite is lost"])
async def test_a_delayed_reset_fails_once_the_node_has_a_contact_again(a, is_lost):
    decided_at = a.view.buckets[0].mod_revision
    await a.register_again()
    if is_lost:
        DelayedCall(a.authority, "update_buckets").release([ChangeOutcome(0, ChangeResult.UNKNOWN)])
    await a.start_restore()
    await until(a.makes_contact)
    assert not await reset_succeeds(a, decided_at)
    assert (await a.metadata.read()).buckets[0].mod_revision > decided_at


@pytest.mark.parametrize("seen", [record(A), record(B)], ids=["changed", "newly listed"])
async def test_a_delayed_reset_fails_even_if_the_nodes_watch_lags(a, metadata, seen):
    await a.sees(seen)
    a.client.watching.clear()
    decided_at = await metadata.write(record(A, epoch=2))
    await a.register_again()
    await a.start_restore()
    await metadata.let_others_run()
    a.client.watching.set()
    await until(a.makes_contact)
    assert not await reset_succeeds(a, decided_at)


async def test_waiting_for_the_watch_ends_if_it_reloads_an_unchanged_state(a, metadata):
    a.client.watching.clear()
    await a.register_again()
    waiting = await metadata.spawn(a.authority.sync_watch())
    await metadata.let_others_run()
    assert not waiting.done()
    a.client.error = Declared()
    a.client.watching.set()
    await waiting


@pytest.mark.parametrize("loss", ["session", "data"])
async def test_no_contact_counts_after_a_loss_until_the_records_are_rewritten(a, metadata, loss):
    await (a.register_again() if loss == "session" else metadata.lose_data(a.view))
    rewrite = DelayedCall(a.authority, "update_buckets")
    await a.start_restore()
    await rewrite.reached()
    assert not await a.makes_contact()
    rewrite.release()
    await until(a.makes_contact)
    assert (await metadata.read()).buckets[0].record.primary == A


async def test_a_node_registers_again_if_etcd_lost_its_record_but_not_its_session(a, metadata):
    await metadata.etcd.delete(metadata.keys.node("a"))
    await metadata.lose_data(a.view)
    await a.start_restore()
    await until(a.makes_contact)


async def delay_response_to_rewrite(a):
    await a.register_again()
    rewrite = DelayedCall(a.authority, "update_buckets", response=True)
    await a.start_restore()
    await rewrite.reached()
    return rewrite


async def test_a_rewrite_does_not_count_for_a_later_session(a):
    first = await delay_response_to_rewrite(a)
    await a.register_again()
    second = DelayedCall(a.authority, "update_buckets")
    first.release()
    await second.reached()
    assert not await a.makes_contact()


async def test_a_rewrite_does_not_count_for_a_session_that_is_being_created(a, metadata):
    first = await delay_response_to_rewrite(a)
    grant = DelayedCall(a.client, "grant")
    await metadata.spawn(a.register_again())
    await grant.reached()
    second = DelayedCall(a.authority, "update_buckets")
    first.release()
    grant.release()
    await second.reached()
    assert not await a.makes_contact()


async def test_a_response_without_a_live_session_is_no_contact(a, metadata):
    assert await a.makes_contact()
    await metadata.expire("a")
    assert not await a.makes_contact()


async def test_a_contact_dates_from_its_request(a, metadata):
    read = DelayedCall(a.client, "get", response=True)
    contact = await metadata.spawn(a.authority.make_contact())
    await read.reached()
    in_transit = monotonic()
    read.release()
    await contact
    assert a.authority.contact_ns <= in_transit


async def test_a_session_renewal_dates_from_its_request(metadata):
    etcd, renewals = metadata.etcd, []
    renewal = DelayedCall(etcd, "keep_alive", response=True)
    await metadata.spawn(etcd.hold(await etcd.grant(LONG_S), renewals.append, every_s=0))
    await renewal.reached()
    in_transit, following = monotonic(), DelayedCall(etcd, "keep_alive")
    renewal.release()
    await following.reached()
    assert renewals[0] <= in_transit


async def test_a_session_unconfirmed_past_its_ttl_counts_only_after_a_rollback_check(a):
    a.follower.broken()
    a.skipped_ns = seconds(LONG_S + 1)
    assert not await a.makes_contact()
    await a.follower.opened()
    assert await a.makes_contact()


# -- rollbacks


async def test_no_record_is_changed_between_a_broken_watch_and_the_rollback_check(a, metadata):
    a.follower.broken()
    update = await metadata.spawn(a.authority.update_buckets(a.next_epoch()))
    await metadata.let_others_run()
    assert (await metadata.read()).buckets[0].record.epoch == 1
    await a.follower.opened()
    assert (await update)[0].won


async def test_an_outcome_is_discarded_if_the_watch_broke_during_the_request(a, metadata):
    txn = DelayedCall(a.client, "txn", response=True)
    update = await metadata.spawn(a.authority.update_buckets(a.next_epoch()))
    await txn.reached()
    a.follower.broken()
    await metadata.write(record(B))
    await a.follower.opened()
    txn.release()
    assert (await update)[0].lost


async def test_a_rollback_of_the_nodes_own_change_is_detected_before_its_watch_event(a, metadata):
    backup = await metadata.etcd.get_prefix(metadata.keys.prefix)
    a.client.watching.clear()
    await a.authority.update_buckets(a.next_epoch())
    DelayedCall(a.client, "get_prefix").release(backup)
    with pytest.raises(Replaced):
        await a.follower.opened()


async def test_a_missing_record_is_detected_when_the_watch_reopens(a, metadata):
    a.client.watching.clear()
    await metadata.etcd.delete(metadata.keys.bucket(0))
    with pytest.raises(Replaced):
        await a.follower.opened()


async def restart_raft_log(a):
    status = await a.client.status()
    status.raft_index = 1
    a.client.status = AsyncMock(return_value=status)


async def test_a_restore_that_lost_nothing_known_is_detected_by_its_raft_index(a, monkeypatch):
    monkeypatch.setattr("p2pkv.cluster.metadata.etcd_follower.CONFIRMATIONS", 1)
    await restart_raft_log(a)
    with pytest.raises(Replaced):
        await a.follower.opened()


async def test_a_backups_record_is_written_back_if_it_is_newer_than_the_cached_one(a, metadata):
    a.client.watching.clear()
    await metadata.write(record(B, epoch=2))
    await metadata.etcd.put(b"/unrelated", b"")
    await restart_raft_log(a)
    a.client.error = Replaced()
    a.client.watching.set()
    [change] = await until(a.cluster_view.memories)
    assert change.record.primary == B


async def test_a_node_that_has_not_seen_the_new_history_changes_no_record(a, metadata):
    a.client.watching.clear()
    await metadata.etcd.put(metadata.keys.history, b'{"mark": "new", "line": [], "base": 1}')
    [outcome] = await a.authority.update_buckets(a.next_epoch())
    assert outcome.unknown
    assert (await metadata.read()).buckets[0].record.epoch == 1


async def test_a_change_from_before_a_data_loss_does_not_recreate_the_record(a, metadata):
    changes = a.next_epoch()
    await metadata.lose_data(a.view)
    assert (await a.authority.update_buckets(changes))[0].lost


async def test_forget_after_a_data_loss_also_supersedes_unrecorded_boots(a, metadata):
    await metadata.etcd.put(metadata.keys.boot("b"), b"1")
    await metadata.lose_data(a.view)
    assert await a.authority.forget("b") >= UNIX_TIME


# -- voters


@pytest.fixture
def voting(a, monkeypatch):
    monkeypatch.setattr("p2pkv.cluster.metadata.voting.PAUSE_S", 0)
    return Voting(a.authority, a.cluster_view, a.fencing, every_s=LONG_S)


async def test_a_node_has_no_majority_until_it_has_recorded_its_voters(a, metadata, voting):
    assert await a.authority.voters.read(A) == set()
    assert not a.is_a_majority()
    await metadata.spawn(voting.run())
    await until(a.is_a_majority)
    assert await a.authority.voters.read(A) == {"a"}


async def test_voters_whose_write_has_an_unknown_outcome_count_until_replaced(a, metadata, voting):
    await metadata.spawn(voting.run())
    await until(a.is_a_majority)
    write = DelayedCall(a.authority.voters, "write", response=True)
    await a.sees(record(A, B))
    voting.wake()
    await write.reached()
    assert await a.authority.voters.read(A) == {"a", "b"}
    assert not a.is_a_majority()

    await a.sees(record(A))
    voting.wake()
    write.fail(AuthorityUnavailable("no response"))
    await until(a.is_a_majority)
    assert await a.authority.voters.read(A) == {"a"}


@pytest.mark.parametrize(
    ("voters", "has_returned", "is_lost"),
    [("ab", False, True), ("abc", False, False), ("ab", True, False)],
    ids=["half", "less than half", "read before its last absence"],
)
async def test_a_reset_needs_half_of_the_absent_nodes_current_voters(
    a, metadata, voting, voters, has_returned, is_lost
):
    await metadata.etcd.put(metadata.keys.boot("b"), b"1")
    await a.authority.voters.write(B, set(voters))
    await a.sees(record(B))
    read = DelayedCall(a.authority.voters, "read", response=True)
    await metadata.spawn(voting.run())
    await read.reached()
    if has_returned:
        a.fencing.register([A, B], a.view.revision + 1)
        a.fencing.register([A], a.view.revision + 2)
        voting.lost(monotonic())
    read.release()
    await asyncio.sleep(0)
    start = monotonic()
    for now in range(start, start + seconds(2 * CONFIG.reset_after_s), SECOND_NS):
        a.fencing.beat(now, now)
    assert (B in voting.lost(now)) == is_lost


@pytest.mark.parametrize("by", ["write", "boot"])
async def test_a_delayed_write_of_voters_fails_after_a_later_write_or_boot(a, metadata, by):
    board, txn = a.authority.voters, DelayedCall(a.client, "txn")
    delayed = asyncio.create_task(board.write(A, {"a"}))
    await txn.reached()
    await (board.write(A, {"a", "b"}) if by == "write" else a.authority.forget("a"))
    txn.release()
    with pytest.raises(Conflict):
        await delayed


async def test_the_voters_of_another_boot_or_history_are_ignored(a, metadata):
    assert await a.authority.voters.read(Member("a", 2)) is None
    await metadata.lose_data(a.view)
    assert await a.authority.voters.read(A) is None


# -- take-overs


@pytest.fixture
async def take_over(a, metadata, tmp_path, monkeypatch):
    """Node a follows a new term. Returns its delayed notice to the old etcd, and its tasks."""
    monkeypatch.setattr(TermExchange, "leave_in_etcd", AsyncMock())  # There is only one etcd.
    notice = DelayedCall(TermExchange, "leave_in_etcd")
    (key := tmp_path / "key").write_text("signs the terms")
    etcd = replace(metadata.config)
    force_setattr(etcd, "key_file", str(key))  # Validation would ask for certificates too.
    switchover = EtcdSwitchover(replace(CONFIG, etcd=etcd))
    jobs = switchover.jobs(a.authority, a.view, a.fencing, asyncio.Event())
    tasks = [await metadata.spawn(job) for job in jobs]
    assert a.is_a_majority()
    term = Term(number=1, mark="ab", founders={"a": "", "b": ""})
    question = wire.Document(TermFiles(etcd).signed(TermQuestion(term, "")))
    switchover.handlers[wire.Kind.TERM](None, question, (), monotonic())
    await notice.reached()
    return notice, tasks


async def test_after_a_take_over_a_node_needs_a_majority_of_the_founders(a, take_over):
    assert not a.is_a_majority()


@pytest.mark.parametrize("loop_iterations", [1, 2, 3])
async def test_a_nodes_tasks_end_if_it_stops_just_as_it_follows_a_take_over(
    metadata, take_over, loop_iterations
):
    notice, tasks = take_over
    notice.release()
    for _ in range(loop_iterations):
        await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await metadata.let_others_run()
    assert all(task.cancelled() for task in tasks)
