"""The etcd client against real etcd servers, which are killed, paused and restarted."""

from __future__ import annotations

import asyncio
import itertools
import random
import re
import shutil
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, aclosing
from pathlib import Path
from typing import Any, Self
from unittest import mock

import grpc
import pytest
from clusters import PATIENT_ETCD
from msgspec.structs import replace
from seeds import new_seed
from untimed import FOREVER_S

from p2pkv import etcd_server
from p2pkv.clock import monotonic, seconds
from p2pkv.cluster.etcd import _etcd_pb2 as pb
from p2pkv.cluster.etcd import channels
from p2pkv.cluster.etcd import client as etcd_module
from p2pkv.cluster.etcd.client import (
    Compacted,
    EtcdClient,
    LeaseLost,
    delete,
    get,
    if_revision,
    if_value,
    put,
)
from p2pkv.cluster.etcd.watch import WatchStream
from p2pkv.config import EtcdConfig
from p2pkv.errors import AuthorityUnavailable, ConfigError, InvalidArgument
from p2pkv.testing.etcd import (
    EtcdCluster,
    enable_auth,
    find_etcd,
    make_certificates,
    survives_kills,
)
from p2pkv.testing.waiting import TIMEOUT_S, until

needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is missing")
needs_sound_etcd = pytest.mark.skipif(
    not survives_kills(), reason="this version of etcd may lose data when it is killed"
)
_numbers = itertools.count()


@pytest.fixture(scope="module")
def server() -> Iterator[EtcdCluster]:
    with EtcdCluster() as cluster:
        yield cluster


@pytest.fixture
async def client(server: EtcdCluster) -> AsyncIterator[EtcdClient]:
    async with EtcdClient(server.config(**PATIENT_ETCD)) as client:
        yield client


@pytest.fixture
def prefix() -> bytes:
    return b"test-%d/" % next(_numbers)


class Follower:
    """Watches in a task and keeps what it got."""

    def __init__(self, client: EtcdClient, prefix: bytes, start_revision: int) -> None:
        self.revisions: list[int] = []
        self.batches: list[list[int]] = []
        self._task = asyncio.create_task(self._run(client, prefix, start_revision))

    async def _run(self, client: EtcdClient, prefix: bytes, start_revision: int) -> None:
        async with aclosing(client.watch(prefix, start_revision)) as batches:
            async for events in batches:
                self.batches.append([e.kv.mod_revision for e in events])
                self.revisions += self.batches[-1]

    async def stop(self) -> None:
        self._task.cancel()
        results = await asyncio.gather(self._task, return_exceptions=True)
        assert isinstance(results[0], asyncio.CancelledError), results


# -- keys and transactions


@pytest.mark.processes
async def test_a_put_is_read_and_a_delete_removes_it(client: EtcdClient, prefix: bytes) -> None:
    assert await client.get(prefix) is None
    revision = await client.put(prefix, b"1")
    kv = await client.get(prefix)
    assert kv is not None
    assert (kv.value, kv.mod_revision) == (b"1", revision)
    await client.delete(prefix)
    assert await client.get(prefix) is None


@pytest.mark.processes
async def test_a_guarded_transaction_takes_one_branch(client: EtcdClient, prefix: bytes) -> None:
    guards, success = [if_revision(prefix, 0)], [put(prefix, b"1")]
    first = await client.txn(guards, success, [get(prefix)])
    assert (first.succeeded, first.repeated) == (True, False)
    second = await client.txn(guards, success, [get(prefix)])
    assert not second.succeeded
    assert [kv.mod_revision for kv in second.reads[0]] == [first.revision]
    third = await client.txn([if_value(prefix, b"1")], [delete(prefix), get(prefix)])
    assert third.succeeded
    assert third.reads == [[], []]


@pytest.mark.processes
async def test_paged_reads_are_of_one_revision(
    client: EtcdClient, prefix: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_module, "PAGE_KEYS", 7)
    names = [b"%s%02d" % (prefix, i) for i in range(50)]

    async def overwrite_all(rounds: int) -> None:
        for i in range(rounds):
            await client.txn([], [put(name, b"%d" % i) for name in names])

    await overwrite_all(1)
    writer = asyncio.create_task(overwrite_all(200))
    seen = set()
    while not writer.done():
        found = await client.get_prefix(prefix)
        assert [kv.key for kv in found.kvs] == names
        values = {kv.value for kv in found.kvs}
        assert len(values) == 1
        assert max(kv.mod_revision for kv in found.kvs) <= found.revision
        seen |= values
    await writer
    assert len(seen) > 3


@pytest.mark.processes
async def test_a_refused_request_is_an_invalid_argument(client: EtcdClient, prefix: bytes) -> None:
    with pytest.raises(InvalidArgument, match="duplicate key"):
        await client.txn([], [put(prefix, b""), put(prefix, b"")])
    with pytest.raises(InvalidArgument, match="too many operations"):
        await client.txn([], [put(b"%s%d" % (prefix, i), b"") for i in range(129)])
    with pytest.raises(LeaseLost):
        await client.put(prefix, b"", lease=12345)
    assert await client.get(prefix) is None


@pytest.mark.timed
@pytest.mark.processes
async def test_a_transaction_retried_after_a_timeout_is_applied_once(prefix: bytes) -> None:
    with EtcdCluster() as cluster:
        config = cluster.config(attempt_timeout_s=0.3, total_timeout_s=20)
        async with EtcdClient(config) as client:
            await client.put(b"other", b"")
            cluster.members[0].pause()
            failed = client._outage.failed = mock.Mock(wraps=client._outage.failed)
            writing = asyncio.create_task(
                client.txn([if_revision(prefix, 0)], [put(prefix, b"ours")], [get(prefix)])
            )
            await until(lambda: failed.call_count >= 2, "several attempts wait in the server")
            cluster.members[0].resume()
            done = await writing
            assert done.repeated
            kv = await client.get(prefix)
            assert kv is not None
            assert (kv.version, kv.value) == (1, b"ours")
            assert done.succeeded or done.reads[0][0].value == b"ours"


# -- time


async def test_an_unresponsive_etcd_raises_authority_unavailable_after_the_total_timeout() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        config = EtcdConfig(endpoints=(url,), attempt_timeout_s=0.2, total_timeout_s=0.7)
        async with EtcdClient(config) as client:
            start = time.monotonic()
            with pytest.raises(AuthorityUnavailable, match=r"0\.7 s") as caught:
                await client.get(b"x")
            assert time.monotonic() - start > 0.6
            attempts = int(re.findall(r"(\d+) attempts", str(caught.value))[0])
            # Once gRPC has given the handshake up, attempts fail at once.
            assert 1 <= attempts <= 0.7 / (etcd_module.PAUSE_MIN_S / 2), "a pause follows each"
            assert client.last_contact_ns is None


@pytest.mark.processes
async def test_closing_fails_in_flight_calls_and_leaves_no_task() -> None:
    with EtcdCluster() as cluster:
        async with EtcdClient(cluster.config(attempt_timeout_s=10, total_timeout_s=10)) as client:
            revision = await client.put(b"x", b"")
            watching = asyncio.create_task(anext(client.watch(b"x", revision + 1)))
            await asyncio.sleep(0.2)
            cluster.members[0].pause()
            reading = asyncio.create_task(client.get(b"x"))
            renewing = asyncio.create_task(client.keep_alive(1))
            await asyncio.sleep(0.2)
        results = await asyncio.gather(watching, reading, renewing, return_exceptions=True)
        assert [type(r) for r in results] == [AuthorityUnavailable] * 3
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})


@pytest.mark.processes
async def test_cancelling_leaves_no_task(client: EtcdClient, prefix: bytes) -> None:
    before = asyncio.all_tasks()
    lease = await client.grant(600)
    tasks = [
        asyncio.create_task(client.hold(lease)),
        asyncio.create_task(anext(client.watch(prefix, 1 + await client.put(prefix, b"")))),
    ]
    await asyncio.sleep(0.1)
    for task in tasks:
        task.cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert [type(r) for r in results] == [asyncio.CancelledError] * 2
    await until(lambda: asyncio.all_tasks() == before)


@pytest.mark.processes
@pytest.mark.parametrize("close", [False, True])
async def test_a_cancellation_at_any_moment_ends_a_watch(
    server: EtcdCluster, prefix: bytes, close: bool
) -> None:
    seed = new_seed()
    rng = random.Random(seed)
    before = asyncio.all_tasks()
    async with EtcdClient(server.config(**PATIENT_ETCD)) as writer:
        revision = await writer.put(prefix, b"")
        for _ in range(60):
            async with EtcdClient(server.config(**PATIENT_ETCD)) as client:
                watching = asyncio.create_task(_drain(client, prefix, revision))
                await asyncio.sleep(rng.uniform(0, 0.008))
                if close:
                    await client.close()
                watching.cancel()
                done, _ = await asyncio.wait({watching}, timeout=60)
                assert done
                assert watching.cancelled() or close
                assert watching.cancelled() or isinstance(
                    watching.exception(), AuthorityUnavailable
                )
    await until(lambda: asyncio.all_tasks() == before)


async def _drain(client: EtcdClient, prefix: bytes, revision: int) -> None:
    async with aclosing(client.watch(prefix, revision)) as batches:
        async for _ in batches:
            pass


@pytest.mark.processes
async def test_last_contact_is_the_send_time_of_the_last_successful_request() -> None:
    with EtcdCluster() as cluster:
        async with EtcdClient(cluster.config(attempt_timeout_s=10, total_timeout_s=10)) as client:
            before = monotonic()
            lease = await client.grant(60)
            first = client.last_contact_ns
            assert first is not None
            assert before <= first <= monotonic()
            cluster.members[0].pause()
            reading = asyncio.create_task(client.get(b"x"))
            await asyncio.sleep(0.5)
            assert client.last_contact_ns == first
            resumed = monotonic()
            cluster.members[0].resume()
            await reading
            second = client.last_contact_ns
            assert first < second < resumed
            await client.keep_alive(lease.id)
            third = client.last_contact_ns
            assert third > second
            await client.status()  # answered by a member alone, without the leader
            with pytest.raises(LeaseLost):
                await client.put(b"x", b"", lease=1)
            assert client.last_contact_ns == third


# -- leases


@pytest.mark.timed
@pytest.mark.processes
async def test_a_held_lease_lives_until_it_is_revoked(client: EtcdClient, prefix: bytes) -> None:
    lease = await client.grant(2)
    await client.put(prefix, b"", lease.id)
    holding = asyncio.create_task(client.hold(lease))
    done, _ = await asyncio.wait({holding}, timeout=4.5)
    assert not done
    assert await client.get(prefix) is not None
    await client.revoke(lease.id)
    await client.revoke(lease.id)
    assert await client.get(prefix) is None
    await holding
    assert await client.keep_alive(lease.id) == 0


# -- watching


@pytest.mark.processes
async def test_a_watch_starts_in_the_past_and_sees_deletions(
    client: EtcdClient, prefix: bytes
) -> None:
    first = await client.put(prefix + b"a", b"1")
    await client.delete(prefix + b"a")
    await client.put(b"not-" + prefix, b"")
    last = await client.put(prefix + b"b", b"2")
    events = []
    async with aclosing(client.watch(prefix, first)) as batches:
        async for batch in batches:
            events += batch
            if batch[-1].kv.mod_revision == last:
                break
    assert [(e.type, e.kv.key.removeprefix(prefix), e.kv.value) for e in events] == [
        (0, b"a", b"1"),
        (1, b"a", b""),
        (0, b"b", b"2"),
    ]


@pytest.mark.processes
async def test_a_watch_of_a_compacted_revision_raises_compacted(
    client: EtcdClient, prefix: bytes
) -> None:
    first = await client.put(prefix, b"1")
    last = await client.put(prefix, b"2")
    await client.compact(last)
    with pytest.raises(Compacted) as caught:
        await anext(client.watch(prefix, first))
    assert caught.value.revision == last


@pytest.mark.processes
async def test_a_watch_needs_a_start(client: EtcdClient, prefix: bytes) -> None:
    with pytest.raises(InvalidArgument, match="start_revision = 0"):
        await anext(client.watch(prefix, 0))


@pytest.mark.processes
async def test_large_revisions_arrive_whole(client: EtcdClient, prefix: bytes) -> None:
    """etcd cuts a catch-up of 4.8 MB into fragments, without regard for revisions. It sends one
    message if it has found the events before it has confirmed the watch."""
    value = bytes(600 * 1024)
    revisions = []
    for i in range(4):
        done = await client.txn([], [put(b"%s%d-%d" % (prefix, i, j), value) for j in (0, 1)])
        revisions.append(done.revision)
    follower = Follower(client, prefix, revisions[0])
    await until(lambda: len(follower.revisions) == 8)
    await follower.stop()
    assert follower.revisions == [r for r in revisions for _ in range(2)]
    assert all(len(batch) % 2 == 0 for batch in follower.batches)


async def test_a_revision_that_is_cut_into_fragments_waits_for_its_rest() -> None:
    def response(*revisions: int, fragment: bool) -> pb.WatchResponse:
        events = [{"kv": {"mod_revision": revision}} for revision in revisions]
        return pb.WatchResponse(events=events, fragment=fragment)

    responses = [
        response(1, 1, 2, fragment=True),
        response(2, fragment=True),
        response(2, 3, 3, fragment=False),
    ]
    channel = mock.Mock()
    channel.stream_stream()().read = mock.AsyncMock(side_effect=responses)
    stream = WatchStream(channel, (), EtcdConfig())
    for expected in ([1, 1], [2, 2, 2, 3, 3]):
        assert [event.kv.mod_revision for event in await stream.next_batch()] == expected


@pytest.mark.timed
@pytest.mark.processes
async def test_an_idle_watch_survives_and_goes_on(
    server: EtcdCluster, client: EtcdClient, prefix: bytes
) -> None:
    async with EtcdClient(server.config(attempt_timeout_s=0.2)) as watcher:
        revision = await client.put(prefix, b"")
        follower = Follower(watcher, prefix, revision)
        await until(lambda: len(follower.revisions) == 1)
        await asyncio.sleep(1.5)  # several requests for progress
        last = await client.put(prefix, b"")
        await until(lambda: follower.revisions == [revision, last])
        await follower.stop()


async def _disturb(cluster: EtcdCluster, client: EtcdClient, how: str) -> None:
    """Put without pause while each member in turn is lost and comes back."""
    for member in cluster.members:
        member.kill() if how == "kill" else member.pause()
        puts, end = 0, time.monotonic() + 1.5
        while puts < 4 or time.monotonic() < end:
            await client.put(b"a/x", b"")
            puts += 1
        member.resume() if how == "pause" else await asyncio.to_thread(member.restart)
        await asyncio.to_thread(cluster.wait, cluster.members, 20)


@pytest.mark.timed
@pytest.mark.processes
@needs_sound_etcd
async def test_three_members_killed_and_paused_in_turn_lose_no_event_and_no_lease() -> None:
    with EtcdCluster(3) as cluster:
        async with EtcdClient(cluster.config(total_timeout_s=20)) as client:
            first = await client.put(b"a/x", b"")
            lease = await client.grant(8)
            await client.put(b"a/lease", b"", lease.id)
            holding = asyncio.create_task(client.hold(lease))
            follower = Follower(client, b"a/", first)
            await _disturb(cluster, client, "kill")
            await _disturb(cluster, client, "pause")
            last = await client.put(b"a/x", b"")
            await until(lambda: last in follower.revisions)
            await follower.stop()
            # A put that was repeated has more than one revision, and each is there once.
            assert follower.revisions == list(range(first, follower.revisions[-1] + 1))
            assert not holding.done()
            assert await client.get(b"a/lease") is not None
            holding.cancel()


@pytest.mark.timed
@pytest.mark.processes
async def test_the_client_fails_over_from_an_unresponsive_etcd_member() -> None:
    with EtcdCluster(3) as cluster:
        async with EtcdClient(cluster.config(attempt_timeout_s=0.5, total_timeout_s=20)) as client:
            revision = await client.put(b"a/x", b"")
            follower = Follower(client, b"a/", revision)
            await until(lambda: follower.revisions)
            used = client._preferred
            cluster.members[used].pause()
            last = await client.put(b"a/x", b"")
            await until(lambda: last in follower.revisions)
            await follower.stop()
            cluster.members[used].resume()


# -- who may


PASSWORD = "correct horse"


@pytest.fixture(scope="module")
def guarded() -> Iterator[EtcdCluster]:
    with EtcdCluster() as cluster:
        enable_auth(cluster, "store", PASSWORD, "/p2pkv/")
        yield cluster


def _user(cluster: EtcdCluster, user: str, password: str) -> EtcdConfig:
    return cluster.config(user=user, password=password, **PATIENT_ETCD)


@pytest.mark.processes
async def test_a_user_works_below_its_prefix_only(guarded: EtcdCluster) -> None:
    async with EtcdClient(_user(guarded, "store", PASSWORD)) as client:
        revision = await client.put(b"/p2pkv/a", b"1")
        lease = await client.grant(600)
        assert await client.keep_alive(lease.id) > 0
        async with aclosing(client.watch(b"/p2pkv/", revision)) as batches:
            assert [e.kv.value for e in await anext(batches)] == [b"1"]
        with pytest.raises(ConfigError, match=r"etcd\.user = 'store'"):
            await client.get(b"/other")
        with pytest.raises(ConfigError, match=r"etcd\.user = 'store'"):
            await anext(client.watch(b"/other", 1))


@pytest.mark.processes
@pytest.mark.parametrize(("user", "password"), [("store", "wrong"), ("nobody", "x"), ("", "")])
async def test_wrong_credentials_name_the_field(
    guarded: EtcdCluster, user: str, password: str
) -> None:
    async with EtcdClient(_user(guarded, user, password)) as client:
        with pytest.raises(ConfigError, match=r"etcd\.user"):
            await client.get(b"/p2pkv/a")


@pytest.mark.processes
async def test_a_call_renews_a_forgotten_token(guarded: EtcdCluster) -> None:
    async with EtcdClient(_user(guarded, "store", PASSWORD)) as client:
        await client.put(b"/p2pkv/t", b"1")
        guarded.members[0].terminate()
        await asyncio.to_thread(guarded.members[0].restart)
        await client.put(b"/p2pkv/t", b"2")


@pytest.mark.processes
async def test_a_call_renews_a_token_from_before_a_loss_of_data(guarded: EtcdCluster) -> None:
    former = "abcdefghabcdefgh.999999"  # The number is a place in etcd's log.
    config = guarded.config(user="store", password=PASSWORD, total_timeout_s=TIMEOUT_S)
    async with EtcdClient(config) as client:
        client._token = former
        await client.get(b"/p2pkv/t")
        assert client._token != former


@pytest.mark.processes
async def test_a_watch_renews_a_forgotten_token(guarded: EtcdCluster) -> None:
    async with EtcdClient(_user(guarded, "store", PASSWORD)) as client:
        first = await client.put(b"/p2pkv/t", b"1")
        follower = Follower(client, b"/p2pkv/t", first)
        await until(lambda: follower.revisions == [first])
        guarded.members[0].terminate()
        await asyncio.to_thread(guarded.members[0].restart)
        last = await client.put(b"/p2pkv/t", b"2")
        await until(lambda: last in follower.revisions)
        await follower.stop()


@pytest.mark.processes
async def test_credentials_do_no_harm_where_etcd_wants_none(server: EtcdCluster) -> None:
    async with EtcdClient(_user(server, "store", PASSWORD)) as client:
        assert await client.get(b"x") is None


@pytest.mark.processes
async def test_authentication_may_be_switched_on_later() -> None:
    with EtcdCluster() as cluster:
        async with EtcdClient(_user(cluster, "store", PASSWORD)) as client:
            await client.put(b"/p2pkv/a", b"1")
            enable_auth(cluster, "store", PASSWORD, "/p2pkv/")
            await client.put(b"/p2pkv/a", b"2")


@pytest.mark.processes
@needs_openssl
async def test_tls_with_client_certificates(tmp_path: Path) -> None:
    ours, foreign = tmp_path / "ours", tmp_path / "foreign"
    for directory in (ours, foreign):
        directory.mkdir()
    files, other = make_certificates(ours), make_certificates(foreign)
    with EtcdCluster(tls=files) as cluster:
        async with EtcdClient(cluster.config(**PATIENT_ETCD)) as client:
            revision = await client.put(b"x", b"1")
            async with aclosing(client.watch(b"x", revision)) as batches:
                assert len(await anext(batches)) == 1
        for stranger in (
            cluster.config(total_timeout_s=1, ca_file=str(other.ca)),
            cluster.config(total_timeout_s=1, cert_file=str(other.cert), key_file=str(other.key)),
        ):
            async with EtcdClient(stranger) as client:
                with pytest.raises(AuthorityUnavailable):
                    await client.get(b"x")


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"endpoints": ()}, "etcd.endpoints"),
        ({"endpoints": ("127.0.0.1:2379",)}, "etcd.endpoints = '127.0.0.1:2379'"),
        ({"endpoints": ("http://127.0.0.1",)}, "etcd.endpoints"),
        ({"endpoints": ("http://127.0.0.1:x",)}, "etcd.endpoints"),
        ({"endpoints": ("ftp://127.0.0.1:1",)}, "etcd.endpoints"),
        ({"endpoints": ("http://a:1", "https://b:1")}, "https://"),
        ({"endpoints": ("http://a:1",), "ca_file": "/dev/null"}, "https://"),
        ({"endpoints": ("https://a:1",), "ca_file": "/missing"}, "etcd.ca_file = '/missing'"),
        ({"endpoints": ("https://a:1",), "cert_file": "/x"}, "etcd.cert_file"),
        ({"password": "x"}, "etcd.user"),
    ],
)
def test_a_bad_configuration_names_its_field(fields: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        EtcdClient(EtcdConfig(**fields))  # type: ignore[arg-type]
    assert message in str(caught.value)


@pytest.mark.processes
@needs_openssl
def test_invalid_certificate_files_are_rejected_at_construction(tmp_path: Path) -> None:
    ours, other = (make_certificates(_made(tmp_path / name)) for name in ("ours", "other"))
    pair = {"cert_file": str(ours.cert), "key_file": str(other.key)}
    with pytest.raises(ConfigError, match=r"etcd\.key_file = .*key values mismatch"):
        EtcdClient(EtcdConfig(endpoints=("https://a:1",), **pair))
    ours.ca.write_bytes(ours.ca.read_bytes()[:100])
    with pytest.raises(ConfigError, match=r"etcd\.ca_file = .*must hold certificates"):
        EtcdClient(EtcdConfig(endpoints=("https://a:1",), ca_file=str(ours.ca)))


def _made(directory: Path) -> Path:
    directory.mkdir()
    return directory


# -- while a node runs


def _giving_up(client: EtcdClient, after_s: float) -> AbstractContextManager[object]:
    """Shortens the timeout for calls that are to fail. Those that must succeed keep theirs."""
    return mock.patch.object(client, "_config", replace(client._config, total_timeout_s=after_s))


@pytest.mark.timed
@pytest.mark.processes
async def test_access_denied_after_startup_is_a_recoverable_outage(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with EtcdCluster() as cluster:
        enable_auth(cluster, "store", "old", "/p2pkv/")
        async with EtcdClient(_user(cluster, "store", "old")) as client:
            first = await client.put(b"/p2pkv/a", b"")
            client.endure()
            follower = Follower(client, b"/p2pkv/", first)
            await until(lambda: follower.revisions == [first])
            for refuse, allow in (
                (["revoke-role", "store", "store"], []),
                (["delete", "store"], ["add", "store:old"]),
            ):
                cluster.ctl("user", *refuse, user="root:old")
                with (
                    _giving_up(client, 1),
                    pytest.raises(AuthorityUnavailable, match="etcdserver: "),
                ):
                    await client.put(b"/p2pkv/a", b"")
                if allow:
                    cluster.ctl("user", *allow, user="root:old")
                cluster.ctl("user", "grant-role", "store", "store", user="root:old")
                last = await client.put(b"/p2pkv/a", b"")
            await until(lambda: last in follower.revisions)
            await follower.stop()
    warnings = [r.getMessage() for r in caplog.records if r.name == "p2pkv.etcd"]
    assert 0 < len(warnings) < 6, warnings
    assert "permission denied (grant its role" in warnings[0]


@pytest.mark.timed
@pytest.mark.processes
async def test_a_full_etcd_fails_fast_at_startup_and_is_an_outage_afterwards() -> None:
    with EtcdCluster(extra_arguments=["--quota-backend-bytes=200000"]) as cluster:
        async with EtcdClient(cluster.config(**PATIENT_ETCD)) as client:
            with pytest.raises(AuthorityUnavailable, match=r"space exceeded \(compact"):
                await _fill(client)
            client.endure()
            with _giving_up(client, 2), pytest.raises(AuthorityUnavailable, match="in 2 s"):
                await client.put(b"x", b"")
            assert await client.get(b"x") is not None


async def _fill(client: EtcdClient) -> None:
    while True:
        await client.put(b"x", bytes(50_000))


class Foreign:
    """Something that speaks gRPC and is no etcd that serves: it says the same to every call."""

    def __init__(self, code: grpc.StatusCode, details: str = "", answer: bytes = b"") -> None:
        self._status = code, details
        self._answer = answer
        self.calls = 0

    async def __aenter__(self) -> Self:
        self._server = grpc.aio.server()
        self._server.add_generic_rpc_handlers((self,))
        self.url = f"http://127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        await self._server.start()
        return self

    async def __aexit__(self, *reason: object) -> None:
        await self._server.stop(None)

    def service(self, details: Any) -> Any:
        if details.method.endswith(("Watch/Watch", "LeaseKeepAlive")):
            return grpc.stream_stream_rpc_method_handler(self._stream)
        return grpc.unary_unary_rpc_method_handler(self._say)

    async def _say(self, request: bytes, context: Any) -> bytes:
        self.calls += 1
        if self._status[0] is not grpc.StatusCode.OK:
            await context.abort(*self._status)
        return self._answer

    async def _stream(self, requests: Any, context: Any) -> AsyncIterator[bytes]:
        yield await self._say(b"", context)


LEARNER = (grpc.StatusCode.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner")


@pytest.mark.processes
@pytest.mark.parametrize(
    "says",
    [
        LEARNER,
        (grpc.StatusCode.UNIMPLEMENTED, "unknown service"),
        (grpc.StatusCode.PERMISSION_DENIED, "who are you?"),
        (grpc.StatusCode.INTERNAL, "oh"),
        (grpc.StatusCode.OK,),
        (grpc.StatusCode.OK, "", b"\xff\xff no message"),
    ],
    ids=lambda says: f"{says[0].name}-{len(says)}",
)
async def test_the_client_fails_over_from_an_endpoint_that_does_not_serve(
    server: EtcdCluster, prefix: bytes, says: Any
) -> None:
    async with Foreign(*says) as foreign:
        config = server.config(endpoints=(foreign.url, *server.endpoints), **PATIENT_ETCD)
        async with EtcdClient(config, rng=random.Random(1)) as client:
            client._preferred = 0
            first = await client.put(prefix, b"")
            lease = await client.grant(600)
            client._preferred = 0
            assert await client.keep_alive(lease.id) > 0
            client._preferred = 0
            async with aclosing(client.watch(prefix, first)) as batches:
                assert [e.kv.key for e in await anext(batches)] == [prefix]
        assert foreign.calls >= 3


async def test_a_call_fails_immediately_with_the_reason_if_all_endpoints_refuse() -> None:
    async with (
        Foreign(*LEARNER) as first,
        Foreign(*LEARNER) as second,
        EtcdClient(
            EtcdConfig(endpoints=(first.url, second.url), total_timeout_s=FOREVER_S)
        ) as client,
    ):
        with pytest.raises(ConfigError, match=f"etcd.endpoints = '{first.url}'.*learner"):
            await client.get(b"x")


async def test_a_last_attempt_without_time_does_not_hide_the_refusal() -> None:
    refused_ns: list[int] = []

    class RefusesOnce(Foreign):
        async def _say(self, request: bytes, context: Any) -> bytes:
            if refused_ns:
                await asyncio.sleep(FOREVER_S)
            refused_ns.append(monotonic())
            return await super()._say(request, context)

    def clock() -> int:
        """Stands still until the refusal, and then leaves the call 0.3 s."""
        return seconds(FOREVER_S - 0.3) + monotonic() - refused_ns[0] if refused_ns else 0

    async with RefusesOnce(*LEARNER) as foreign:
        timeouts = {"attempt_timeout_s": TIMEOUT_S, "total_timeout_s": FOREVER_S}
        async with EtcdClient(EtcdConfig(endpoints=(foreign.url,), **timeouts), clock) as client:
            client.endure()
            with pytest.raises(AuthorityUnavailable, match="learner"):
                await client.get(b"x")


@pytest.mark.timed
async def test_retries_back_off_while_etcd_is_overloaded() -> None:
    busy = (grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    async with Foreign(*busy) as foreign:
        config = EtcdConfig(endpoints=(foreign.url,), total_timeout_s=2)
        async with EtcdClient(config) as client:
            client.endure()
            counts = []
            for _ in range(3):
                before = foreign.calls
                with pytest.raises(AuthorityUnavailable, match="too many requests"):
                    await client.get(b"x")
                counts.append(foreign.calls - before)
            assert counts[0] > counts[-1]
            assert counts[-1] <= 3


@pytest.mark.timed
@pytest.mark.processes
@needs_openssl
async def test_renewed_certificates_are_used(tmp_path: Path) -> None:
    files = make_certificates(tmp_path)
    before = {path: path.read_bytes() for path in files}
    with EtcdCluster(tls=files) as cluster:
        async with EtcdClient(cluster.config(**PATIENT_ETCD)) as client:
            client.endure()
            first = await client.put(b"x", b"")
            follower = Follower(client, b"x", first)
            await until(lambda: follower.revisions == [first])
            make_certificates(tmp_path)
            after = {path: path.read_bytes() for path in files}
            for path, content in before.items():
                path.write_bytes(content)
            cluster.members[0].kill()
            files.ca.write_bytes(after[files.ca])
            files.cert.write_bytes(after[files.cert][:200])
            files.key.unlink()
            with (
                _giving_up(client, 1),
                pytest.raises(AuthorityUnavailable, match=r"etcd\.key_file"),
            ):
                await client.put(b"x", b"")
            for path, content in after.items():
                path.write_bytes(content)
            await asyncio.to_thread(cluster.members[0].restart)
            last = await client.put(b"x", b"")
            await until(lambda: last in follower.revisions)
            await follower.stop()


@pytest.mark.processes
async def test_an_idle_connection_is_not_pinged(
    server: EtcdCluster, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """etcd ends connections for that, and gRPC tells so on stderr."""
    options = dict(channels._CHANNEL_OPTIONS) | {"grpc.keepalive_time_ms": 200}
    monkeypatch.setattr(channels, "_CHANNEL_OPTIONS", list(options.items()))
    async with EtcdClient(server.config(**PATIENT_ETCD)) as client:
        await client.get(b"x")
        await asyncio.sleep(2.5)
        await client.get(b"x")
    assert "too_many_pings" not in capfd.readouterr().err


# -- the servers themselves


@pytest.mark.processes
@pytest.mark.skipif(not Path("/proc/net/if_inet6").exists(), reason="no IPv6 here")
async def test_ipv6() -> None:
    with EtcdCluster(host="::1") as cluster:
        async with EtcdClient(cluster.config(**PATIENT_ETCD)) as client:
            assert await client.put(b"x", b"") > 0


@pytest.mark.processes
def test_a_taken_port_is_tried_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    choose = etcd_server._free_address
    with socket.socket() as occupant:
        occupant.bind(("127.0.0.1", 0))
        occupant.listen()
        taken = f"127.0.0.1:{occupant.getsockname()[1]}"
        answers = iter([taken])
        monkeypatch.setattr(etcd_server, "_free_address", lambda h: next(answers, choose(h)))
        with EtcdCluster() as cluster:
            assert cluster.endpoints != (f"http://{taken}",)
            assert cluster.members[0].healthy()


@pytest.mark.processes
def test_a_server_that_cannot_start_shows_its_log() -> None:
    with (
        pytest.raises(AuthorityUnavailable, match="no-such-flag"),
        EtcdCluster(extra_arguments=["--no-such-flag"]),
    ):
        pass


@pytest.mark.processes
def test_stopping_leaves_neither_process_nor_data() -> None:
    cluster = EtcdCluster().start()
    member = cluster.members[0]
    directory = cluster._directory.path
    assert member.running
    assert directory.exists()
    cluster.stop()
    cluster.stop()
    assert not member.running
    assert not directory.exists()


@pytest.mark.processes
def test_the_binary_is_taken_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    real = find_etcd()
    monkeypatch.setenv("P2PKV_ETCD", str(real))
    assert find_etcd() == real
    monkeypatch.setenv("P2PKV_ETCD", "/missing/etcd")
    with pytest.raises(ConfigError, match="P2PKV_ETCD = '/missing/etcd'"):
        find_etcd()
