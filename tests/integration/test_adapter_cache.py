"""The cache of an engine: whatever happens to the nodes, it answers soon, and says why."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest
from clusters import Cluster
from leftover_threads import leftover_threads
from timeouts import PATIENT, with_timeouts
from untimed import FOREVER_S

from p2pkv import Client, ClosedClient, InvalidArgument
from p2pkv.adapters.cache import Cache, CacheConfig, NotAsked, Reason, usage
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.errors import DeadlineExceeded, P2PKVError, Unreachable
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for

LOOKUP_S = 0.2
HASTY = CacheConfig(
    lookup_timeout_s=LOOKUP_S,
    transfer_timeout_s=LOOKUP_S,
    unsized_timeout_s=LOOKUP_S,
    open_first_s=0.2,
    open_last_s=0.5,
    probe_timeout_s=0.5,
)
KEYS = [f"k{i}" for i in range(128)]
VALUES = [b"%d" % i * 500 for i in range(128)]


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    # Without the index, since by that a node is read for a while after it was stopped.
    with Cluster(3, etcd=etcd, published_index=False) as cluster:
        yield cluster


@pytest.fixture
def cache(cluster: Cluster, cache_config: CacheConfig) -> Iterator[Cache]:
    with Cache(cluster.client(), cache_config, owned=True) as cache:
        cache.connect(10.0)
        cache.client.delete_range("")
        assert all(cache.client.batch_put(zip(KEYS, VALUES, strict=True), write_once=True))
        try:
            yield cache
        finally:
            for node in cluster:
                node.resume()
            wait_for(lambda: _serves(cluster), "the nodes do not answer again")


def _serves(cluster: Cluster) -> bool:
    with cluster.client(timeout=20.0) as kv:
        return kv.batch_exists(KEYS) is not None


def lookups_of(cache: Cache) -> list[tuple[list[Any], float]]:
    """Returns a list that gets the keys and the deadline of each lookup that this thread sends."""
    sent, exists, thread = [], cache.client.batch_exists, threading.current_thread()

    def recording(keys: Any, *, timeout: float, **options: Any) -> Any:
        if threading.current_thread() is thread:
            sent.append((list(keys), timeout))
        return exists(keys, timeout=timeout, **options)

    cache.client.batch_exists = recording
    return sent


def stop(cluster: Cluster, *names: str) -> None:
    for name in names or ("n0", "n1", "n2"):
        cluster[name].pause()


# -- a store that is down or slow


@pytest.mark.timed
@with_timeouts(HASTY)
def test_lookups_on_paused_nodes_time_out_until_the_circuit_breakers_open(
    cluster: Cluster, cache: Cache
) -> None:
    wait_for(lambda: cache.match(KEYS) == len(KEYS), "the keys are not found")
    stop(cluster)
    sent = lookups_of(cache)
    for _ in range(100):
        assert cache.match(KEYS) == 0
        assert cache.exists(KEYS) == [False] * len(KEYS)
    assert sent == [(KEYS, LOOKUP_S)] * HASTY.failures_max
    for outcomes in (cache.load(KEYS, buffers()), cache.store(KEYS, VALUES), cache.get(KEYS)):
        assert all(isinstance(outcome, NotAsked) for outcome in outcomes)
    assert cache.figures()["peers_refused"] == 3


def buffers() -> list[bytearray]:
    return [bytearray(len(value)) for value in VALUES]


@pytest.mark.timed
@with_timeouts(HASTY)
def test_background_probes_close_the_circuit_breakers_of_resumed_nodes(
    cluster: Cluster, cache: Cache
) -> None:
    stop(cluster)
    while cache.figures()["peers_refused"] < 3:
        cache.match(KEYS)
    for node in cluster:
        node.resume()
    wait_for(lambda: not cache.figures()["peers_refused"], "probes do not find the nodes")
    wait_for(lambda: cache.match(KEYS) == len(KEYS), "the nodes are not asked again")

    def answered() -> list[Any] | None:
        got = cache.get(KEYS)
        return None if any(isinstance(outcome, Exception) for outcome in got) else got

    assert wait_for(answered, "the values are not read again") == VALUES


@pytest.mark.timed
@with_timeouts(HASTY)
def test_only_the_keys_of_the_paused_node_miss(cluster: Cluster, cache: Cache) -> None:
    stop(cluster, "n1")
    for _ in range(HASTY.failures_max):
        cache.exists(KEYS)
    cache.config = PATIENT
    # On a busy machine the other nodes may have been late too, until a probe finds them.
    wait_for(lambda: [peer.node for peer in cache.failing_nodes] == ["n1"], "only n1 fails")
    theirs = [
        place is not None and place.member.node != "n1" for place in cache.client.locate(KEYS)
    ]
    assert 0 < sum(theirs) < len(KEYS)
    sent = lookups_of(cache)
    assert cache.exists(KEYS) == theirs
    asked = [key for key, is_asked in zip(KEYS, theirs, strict=True) if is_asked]
    assert sent == [(asked, PATIENT.lookup_timeout_s)]
    assert cache.match(KEYS) == theirs.index(False)
    got = cache.get(KEYS)
    assert [isinstance(g, NotAsked) for g in got] == [not t for t in theirs]
    assert [g for g in got if isinstance(g, bytes)] == [
        v for v, t in zip(VALUES, theirs, strict=True) if t
    ]


@pytest.mark.timed
@with_timeouts(HASTY)
def test_errors_do_not_open_the_circuit_breaker_if_the_same_lookup_has_a_hit(cache: Cache) -> None:
    """After a node's death, a lookup has these outcomes until the failover."""
    prompt = ["{prompt}stored", "{prompt}new"]
    for _ in range(HASTY.failures_max):
        cache.ask(prompt, lambda _: [True, Unreachable("nothing listens there")])
    assert cache.figures()["breakers_opened_total"] == 0
    for _ in range(HASTY.failures_max):
        cache.ask(prompt, lambda _: [Unreachable("nothing listens there")] * 2)
    assert cache.figures()["breakers_opened_total"] == 1


@pytest.mark.parametrize(("part", "blamed"), [(0.1, 0), (1, 1)])
def test_a_timeout_of_a_call_with_a_short_deadline_does_not_open_the_circuit_breaker(
    cache, monkeypatch, part, blamed
):
    cache.exists(["k"])
    monkeypatch.setattr(cache.client, "batch_exists", lambda *_, **__: [DeadlineExceeded()])
    for _ in range(cache.config.failures_max):
        cache.present(["k"], timeout=part * cache.config.lookup_timeout_s)
    assert cache.figures()["breakers_opened_total"] == blamed


def test_a_connection_that_outlasts_a_short_deadline_opens_no_circuit_breaker(cache, monkeypatch):
    def batch_exists(*arguments, **options):
        return (
            [Unreachable()] if threading.current_thread() is caller else real(*arguments, **options)
        )

    cache.exists(["k"])
    caller, real = threading.current_thread(), cache.client.batch_exists
    monkeypatch.setattr(cache.client, "batch_exists", batch_exists)
    for _ in range(cache.config.failures_max):
        cache.present(["k"], timeout=0.1 * cache.config.lookup_timeout_s)
    assert cache.figures()["breakers_opened_total"] == 0


def test_the_shared_index_of_a_paused_node_does_not_satisfy_a_probe(etcd: EtcdCluster) -> None:
    config = CacheConfig(open_first_s=0.01, open_last_s=0.01)
    with Cluster(1, etcd=etcd) as cluster, Cache(cluster.client(), config, owned=True) as cache:
        kv = cache.client
        kv.put("k", b"v", write_once=True)
        wait_for(lambda: kv.get("k") and all(kv._ops.places([b"k"])), "the index is read")
        cluster["n0"].pause()
        for _ in range(config.failures_max):
            assert cache.match(["k"]) == 0
        wait_for(lambda: "(0 failed probes)" not in cache.why_miss("k").text, "a probe has ended")
        assert cache.figures()["peers_refused"] == cache.figures()["breakers_opened_total"] == 1
        cluster["n0"].resume()
        wait_for(lambda: not cache.failing_nodes, "the node is asked again")


def test_a_cluster_that_was_never_reached_causes_misses_and_opens_the_circuit_breaker() -> None:
    with Cache(Client(seeds=["tcp://127.0.0.1:9"]), HASTY, owned=True) as cache:
        sent = lookups_of(cache)
        assert [cache.match(KEYS) for _ in range(10)] == [0] * 10
        assert sent == [(KEYS, LOOKUP_S)] * HASTY.failures_max
        why = cache.why_miss("k0")
        assert why.reason is Reason.BREAKER_OPEN
        assert "the cluster" in why.text


@pytest.mark.timed
@with_timeouts(HASTY)
def test_the_lookup_of_a_long_prompt_does_not_time_out_on_healthy_nodes(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    def batch_exists(_: Client, keys: list[str], *, timeout: float, **options: Any) -> list[bool]:
        """Nodes that answer for 8,192 keys within a lookup's deadline."""
        if len(keys) / 8192 > timeout / LOOKUP_S:
            raise DeadlineExceeded("no answer before the deadline")
        return [key != "gone" for key in keys]

    monkeypatch.setattr(Client, "batch_exists", batch_exists)
    assert cache.match([*KEYS * 70, "gone", *KEYS]) == 70 * len(KEYS)
    assert cache.figures()["misses_unavailable_total"] == 0


def test_sizes_returns_the_size_of_each_value_or_none_for_a_miss(cache: Cache) -> None:
    big = bytes(3 << 20)
    assert cache.store(["big"], [big]) == [1]
    assert cache.sizes(["k7", "not there", "big"]) == [len(VALUES[7]), None, len(big)]


# -- counting


def test_hits_of_a_request_are_counted_once(cache: Cache) -> None:
    asked = [*KEYS[:10], "not there"]
    for _ in range(5):
        assert cache.match(asked, request="r1") == 10
    figures = cache.figures()
    assert (figures["hits_total"], figures["misses_total"]) == (10, 1)
    cache.finished("r1")
    cache.match(asked, request="r1")
    assert cache.figures()["hits_total"] == 20
    assert cache.figures()["misses_unavailable_total"] == 0


# -- work that is done later


class Outcomes:
    """What ``done`` was called with."""

    def __init__(self) -> None:
        self.calls: list[list[Any]] = []

    def __call__(self, outcomes: list[Any]) -> None:
        self.calls.append(outcomes)


def test_stores_and_loads_are_done_by_threads_of_the_cache(cache: Cache) -> None:
    stored, loaded, found = Outcomes(), Outcomes(), Outcomes()
    assert cache.submit_store(["a", "b"], [b"1" * 5000, [b"2", b"3"]], stored)
    assert cache.flush(10.0)
    assert stored.calls == [[1, 1]]
    targets = [bytearray(5000), bytearray(2)]
    assert cache.submit_load(["a", "b", "c"], [*targets, bytearray(1)], loaded)
    assert cache.submit_exists(["a", "c"], found)
    wait_for(lambda: loaded.calls and found.calls, "the load is not done")
    assert loaded.calls == [[5000, 2, None]]
    assert targets == [b"1" * 5000, b"23"]
    assert found.calls == [[True, False]]


def test_a_full_prefetch_queue_neither_drops_nor_delays_a_lookup(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    over, done = threading.Event(), Outcomes()

    def batch_exists(_: Client, keys: list[str], **options: Any) -> list[bool]:
        return [keys == ["now"] or over.wait(30)]

    monkeypatch.setattr(Client, "batch_exists", batch_exists)
    try:
        for _ in range(PATIENT.jobs_max):
            cache.submit_prefetch(["later"])
        assert cache.submit_exists(["now"], done)
        assert wait_for(lambda: done.calls, "the lookup has not ended") == [[True]]
    finally:
        over.set()


def test_a_full_queue_drops_puts_instead_of_blocking_the_caller(
    cluster: Cluster, cache: Cache
) -> None:
    """A slow store: each put takes its whole deadline, and the queue has room for three."""
    config = CacheConfig(transfer_timeout_s=1.0, failures_max=1000, jobs_max=3, threads=1)
    done = Outcomes()
    with Cache(cluster.client(), config, owned=True) as slow:
        slow.connect(10.0)
        stop(cluster)
        held, store = threading.Event(), slow.store
        slow.store = lambda *given, **more: held.wait() and store(*given, **more)
        taken = [slow.submit_store([f"s{i}"], [b"x"], done) for i in range(100)]
        held.set()
        assert sum(taken) == 3
        assert slow.figures()["stores_dropped_full_total"] == 97
        assert slow.flush(30.0)
        assert len(done.calls) == 3
        for node in cluster:
            node.resume()
        wait_for(lambda: _serves(cluster), "the nodes do not answer again")
        why = wait_for(lambda: _settled(slow, "s99"), "no definite reason")
        assert why.reason is Reason.PUT_DROPPED
        assert "the queue was full" in why.text


def _settled(cache: Cache, key: str) -> Any:
    why = cache.why_miss(key)
    return why if why.reason not in (Reason.UNREACHABLE, Reason.BREAKER_OPEN) else None


def test_close_drops_queued_jobs_and_calls_their_callbacks(cluster: Cluster, cache: Cache) -> None:
    config = CacheConfig(transfer_timeout_s=1.0, failures_max=1000, threads=1)
    done = Outcomes()
    slow = Cache(cluster.client(), config, owned=True)
    slow.connect(10.0)
    stop(cluster)
    for i in range(5):
        assert slow.submit_store([f"s{i}"], [b"x"], done)
    slow.close(20.0)
    assert len(done.calls) == 5
    assert sum(isinstance(call[0], NotAsked) for call in done.calls) >= 3
    assert not slow.submit_store(["late"], [b"x"], done)
    with pytest.raises(ClosedClient):
        slow.exists(["k0"])


@pytest.mark.parametrize("skip_present", [False, True])
def test_a_store_with_a_timeout_of_none_uses_the_default(cache: Cache, skip_present: bool) -> None:
    key = f"no timeout {skip_present}"
    assert cache.store([key], [b"x"], timeout=None, skip_present=skip_present) == [1]


def test_closing_ends_every_thread(cluster: Cluster) -> None:
    before = set(threading.enumerate())
    cache = Cache(cluster.client(), HASTY, owned=True)
    cache.connect(10.0)
    cache.submit_store(["a"], [b"x"])
    cache.submit_exists(["a"], lambda _: None)
    stop(cluster)
    try:
        cache.match(KEYS)
        cache.match(KEYS)
        assert {"p2pkv-stores-0", "p2pkv-lookups-0", "p2pkv-probes"} <= {
            t.name for t in set(threading.enumerate()) - before
        }
        cache.close(20.0)
    finally:
        for node in cluster:
            node.resume()
    assert not leftover_threads(before)


def test_close_raises_if_a_thread_outlasts_its_timeout(cache: Cache) -> None:
    begun, over = threading.Event(), threading.Event()

    def waits(_: list[Any]) -> None:
        begun.set()
        over.wait(30)

    cache.submit_store(["a"], [b"x"], waits)
    assert begun.wait(10)
    with pytest.raises(DeadlineExceeded, match=r"within 0\.05 s"):
        cache.close(0.05)
    over.set()


def test_a_job_that_fails_does_not_end_the_thread(cache: Cache) -> None:
    done = Outcomes()

    def fails(_: list[Any]) -> None:
        raise RuntimeError("meant")

    for _ in range(PATIENT.threads * 2):
        cache.submit_store(["a"], [b"x"], fails)
    cache.submit_store(["b"], [b"y"], done)
    wait_for(lambda: done.calls, "the thread has ended")


def test_a_job_with_bad_arguments_has_an_outcome_too(cache: Cache) -> None:
    done = Outcomes()
    cache.submit_store([""], [b"x"], done)
    wait_for(lambda: done.calls, "the job has no outcome")
    assert isinstance(done.calls[0][0], InvalidArgument)


def test_bad_arguments_raise_instead_of_becoming_misses(cache: Cache) -> None:
    with pytest.raises(InvalidArgument, match="key: is empty"):
        cache.exists([""])
    with pytest.raises(InvalidArgument, match="values: 1 for 2 keys"):
        cache.store(["a", "b"], [b"x"])
    with pytest.raises(InvalidArgument, match="targets: 0 for 1 keys"):
        cache.load(["a"], [])
    with pytest.raises(InvalidArgument, match="ranges: 2 for 1 keys"):
        cache.load(["a"], [bytearray(1)], ranges=[(0, 1)] * 2)
    with pytest.raises(InvalidArgument, match="value"):
        cache.store(["a"], [3])


# -- why


def test_why_miss_returns_the_reason_for_each_kind_of_miss(cache: Cache) -> None:
    def reason(key: str) -> Reason:
        return cache.why_miss(key).reason

    assert reason("k0") is Reason.PRESENT
    assert reason("nobody put it") is Reason.NEVER_STORED
    cache.delete(["k1"])
    assert reason("k1") is Reason.DELETED
    cache.store(["short"], [b"x"], ttl=0.01)
    wait_for(lambda: reason("short") is Reason.EXPIRED, "it does not expire")
    with pytest.raises(P2PKVError):
        raise cache.store(["large"], [bytes(100 << 20)])[0]
    assert reason("large") is Reason.PUT_FAILED
    assert cache.store(["gone"], [b"x"]) == [1]
    cache.client.delete("gone")  # as another process would
    assert reason("gone") is Reason.EVICTED


def test_why_miss_reports_a_key_that_a_full_node_evicted(cache: Cache) -> None:
    block = bytes(2 << 20)
    names = [f"e{i}" for i in range(150)]
    for name in names:
        assert cache.store([name], [block]) == [1]
    assert cache.why_miss("e0").reason is Reason.EVICTED
    assert cache.why_miss("e149").reason is Reason.PRESENT


@pytest.mark.timed
@with_timeouts(HASTY)
def test_why_miss_reports_a_paused_node_as_unreachable_and_then_as_an_open_breaker(
    cluster: Cluster, cache: Cache
) -> None:
    stop(cluster)
    why = cache.why_miss("k0")
    assert why.reason is Reason.UNREACHABLE
    assert "DeadlineExceeded" in why.text
    cache.why_miss("k0")
    why = cache.why_miss("k0")
    assert why.reason is Reason.BREAKER_OPEN
    assert "has been skipped for" in why.text


@pytest.mark.timed
def test_why_miss_reports_a_key_as_lost_after_its_node_crashed(etcd: EtcdCluster) -> None:
    with Cluster(1, etcd=etcd) as cluster, Cache(cluster.client(), PATIENT, owned=True) as cache:
        cache.connect(10.0)
        assert cache.store(["k"], [b"x"]) == [1]
        cluster["n0"].kill()
        cache.ask(["k"], lambda _: cache.client.batch_exists(["k"], timeout=LOOKUP_S))
        cluster["n0"].start()
        why = wait_for(lambda: _settled(cache, "k"), "the node does not come back")
        assert why.reason is Reason.LOST


def test_deletes_on_an_unreachable_node_open_its_circuit_breaker(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache.client, "batch_delete", lambda *_, **__: [Unreachable("refused")])
    for _ in range(cache.config.failures_max):
        cache.delete(["k0"])
    assert cache.figures()["breakers_opened_total"] == 1


# -- few messages


def test_a_prefix_of_128_blocks_is_found_and_loaded_with_few_messages(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two owners, and at most three messages to each for both."""
    monkeypatch.setattr(usage, "EVERY_S", FOREVER_S)  # A report would be one more message.
    fingerprint = Fingerprint(model="m", dtype="bfloat16", block_tokens=16, layout="page_first")
    chains = ([bytes([n, i]) * 16 for i in range(128)] for n in range(100))
    keys = next(k for c in chains if len(owners(cache, k := BlockKeys(fingerprint).of(c))) == 2)
    blocks = [bytes([i]) * (64 << 10) for i in range(128)]
    assert cache.store(keys, blocks) == [1] * 128
    before = _requests(cache)
    targets = [bytearray(64 << 10) for _ in keys]
    assert cache.match(keys) == 128
    assert cache.load(keys, targets) == [64 << 10] * 128
    assert targets == blocks
    after = _requests(cache)
    sent = {member: after[member] - before[member] for member in after}
    asked = [n for n in sent.values() if n]
    print(f"messages: {sent}")
    assert len(asked) == 2
    assert max(asked) <= 3


def owners(cache: Cache, keys: list[bytes]) -> set[Any]:
    return {place.member for place in cache.client.locate(keys) if place is not None}


def _requests(cache: Cache) -> dict[str, float]:
    """Requests that each node has had, save for those that look at it."""
    stats = cache.client.stats(timeout=10.0)
    return {
        member: sum(
            n
            for name, n in one.figures.items()
            if name.startswith("requests_") and name not in LOOKING
        )
        for member, one in stats.items()
    }


LOOKING = {f"requests_{kind}_total" for kind in ("stats", "routes", "refused", "ping")}
"""Pings are those of other nodes, which probe their links all the time."""
