"""Concurrent calls of an AsyncClient share requests, but not deadlines, errors or cancellation."""

import asyncio
import threading
from contextlib import suppress

import numpy as np
import pytest
from rawpeer import table_of
from test_fast_path import A, B, Owner
from untimed import FOREVER_S

from p2pkv import AsyncClient, errors
from p2pkv.calls.drivers import async_driver, coalescing
from p2pkv.calls.operations import coalesced, routing
from p2pkv.calls.operations.near_cache import WHOLE, NearCache
from p2pkv.protocol import wire
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.testing.waiting import until


@pytest.fixture
def a():
    with Owner() as owner:
        yield owner


@pytest.fixture
def b():
    with Owner() as owner:
        yield owner


@pytest.fixture(params=[10**12, 0], ids=["prompt", "late"])
async def kv(a, b, monkeypatch, request):
    """A client that coalesces every call, however slowly the machine runs."""
    monkeypatch.setattr(coalescing, "LATE_NS", request.param)
    monkeypatch.setattr(coalescing, "DIRECT_TASKS", 0)
    monkeypatch.setattr(async_driver, "TIME_SLICE_NS", 10**12)
    monkeypatch.setattr(routing, "WAIT_FIRST_NS", 10**12)
    a.abilities = b.abilities = wire.Abilities(protocol=2)
    a.table = b.table = table = table_of(a.endpoint, b.endpoint)
    async with AsyncClient(seeds=a.endpoint, timeout=FOREVER_S) as kv:
        await kv.batch_exists([A[0], B[0]])
        await until(lambda: all(map(kv._driver.connection_to, table.members)))
        welcomes = kv._ops.router.welcomes.of  # Both peers give the same name in their WELCOME.
        welcomes.update(dict.fromkeys(table.members, *welcomes.values()))
        a.asked.clear()
        b.asked.clear()
        yield kv


@pytest.fixture
def stall(a):
    """Starts calls whose batch gets its response from a only after ``stall.release()``."""
    released = threading.Event()

    async def stall(*calls, then=lambda peer, data: peer.sock.sendall(data)):
        a.trouble.append(lambda *response: (released.wait(), then(*response)))
        tasks = list(map(asyncio.create_task, calls))
        await until(lambda: not a.trouble)
        assert len(a.asked[-1].body.keys) == len(calls)
        return tasks

    stall.release = released.set
    yield stall
    released.set()


def gather(*calls):
    return asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.parametrize("ending", ["response", "cancellation"])
@pytest.mark.parametrize("write", ["delete", "put"])
async def test_a_write_invalidates_the_near_cache_before_its_caller_resumes(
    kv, stall, write, ending
):
    near = kv._ops.router.near = NearCache(1 << 20, 10**18)

    async def cached_after_write(key):
        with suppress(asyncio.CancelledError):
            await (kv.delete(key) if write == "delete" else kv.put(key, b"new"))
        return near.get(key, WHOLE, 0)

    first, second = await stall(*map(cached_after_write, A[:2]))
    for key in A[:3]:
        near.put({key}, key, WHOLE, b"old", 0)
    first.cancel() if ending == "cancellation" else stall.release()
    assert await first is None
    stall.release()
    assert await second is None
    assert near.get(A[2], WHOLE, 0) == b"old"


async def test_each_node_gets_one_request_for_all_calls(kv, a, b):
    keys = A[:20] + B[:20]
    assert await gather(*[kv.put(key, key) for key in keys]) == [2] * 40
    assert await gather(*map(kv.get, [*keys, A[99]])) == [*keys, None]
    assert await gather(*map(kv.exists, [*keys, A[99]])) == [True] * 40 + [False]
    targets = [bytearray(len(key)) for key in keys]
    assert await gather(*map(kv.get_into, keys, targets)) == list(map(len, keys))
    assert targets == keys
    await gather(*[kv.put_tensor(key, np.arange(n)) for n, key in enumerate(keys)])
    tensors = await gather(*map(kv.get_tensor, keys))
    assert [tensor.tolist() for tensor in tensors] == [list(range(n)) for n in range(40)]
    assert await gather(*map(kv.delete, [*keys, A[99]])) == [True] * 40 + [False]
    assert (len(a.asked), len(b.asked)) == (7, 7)


async def test_a_lone_task_is_never_queued(kv, monkeypatch):
    monkeypatch.setattr(coalescing, "DIRECT_TASKS", 1)
    monkeypatch.delattr(coalescing, "_QueuedCall")
    for key in A[:50]:
        assert (await kv.put(key, key), await kv.get(key)) == (2, key)


async def test_puts_with_different_options_go_in_separate_requests(kv, a):
    await gather(kv.put(A[0], b"v"), kv.put(A[1], b"v", ttl=1), kv.put(A[2], b"v"))
    asked = [(head.body.keys, head.body.options.ttl_ms) for head in a.asked]
    assert asked == [([A[0], A[2]], 0), ([A[1]], 1000)]


async def test_calls_for_one_key_keep_their_order(kv):
    k = A[0]
    calls = kv.get(k), kv.put(k, b"1"), kv.put(k, b"2"), kv.get(k), kv.delete(k), kv.delete(k)
    assert await gather(*calls) == [None, 2, 2, b"2", True, False]


async def test_coalesced_puts_are_split_by_their_total_bytes(kv, a):
    values = [bytes(coalescing.COPIED_BYTES_MAX)] * 17 + [b""] * 100
    await gather(*map(kv.put, A, values))
    assert [len(head.body.keys) for head in a.asked] == [8, 8, 101]


async def test_deferred_values_are_batched_by_their_sizes(kv, a):
    half = coalesced.BATCH_BYTES // 2
    a.values = {key: key for key in A[:6]}
    statuses = bytes([Status.DEFERRED] * 4 + [Status.ON_DISK] * 2 + [Status.MISS])
    totals = [half, half, half, 3 * half, 1, 1, 0]
    a.says(Kind.VALUES, wire.Values(statuses, [0] * 7, [], totals=totals))
    assert await gather(*map(kv.get, A[:7])) == [*A[:6], None]
    asked = [(head.body.keys, head.body.bytes_max, head.body.defers_loads) for head in a.asked]
    alone = [([key], 0, False) for key in A[2:6]]
    assert asked == [(A[:7], 2 * half, True), (A[:2], 2 * half, True), *alone]


async def test_gets_of_many_on_disk_values_use_a_bounded_number_of_requests(kv, a):
    a.says(Kind.VALUES, wire.Values(bytes([Status.ON_DISK] * 96), [0] * 96, [], totals=[1] * 96))
    await gather(*map(kv.get, A[:96]))
    assert [head.body.defers_loads for head in a.asked[1:]] == [False] * coalesced.DISK_BATCHES


@pytest.mark.parametrize("name", ["put", "get_into"])
@pytest.mark.parametrize("has_orphan", [False, True])
async def test_a_large_call_does_not_overtake_queued_ones(kv, a, name, has_orphan):
    if has_orphan:
        kv._driver.orphans[None] = {B[0]}
    sizes = 1, 1, coalescing.COPIED_BYTES_MAX + 1
    await gather(*map(getattr(kv, name), A, map(bytearray, sizes)))
    assert [head.body.keys for head in a.asked] == [A[:2], A[2:3]]


@pytest.mark.parametrize("kv", [10**12], indirect=True)
async def test_a_prompt_response_needs_no_retry_loop(kv, monkeypatch):
    monkeypatch.delattr(type(kv._ops), "context")
    calls = kv.put(A[0], b"v"), kv.get(A[0]), kv.get(A[1]), kv.exists(A[1]), kv.delete(A[0])
    assert await gather(*calls) == [2, b"v", None, False, True]
    assert kv._driver.deadlines == kv._driver._started_calls == {}


async def test_bad_arguments_fail_only_their_own_call(kv, a):
    a.values[A[3]], small = b"long", bytearray(1)
    calls = kv.put(A[0], b"v"), kv.put("", b"v"), kv.put(A[1], "text"), kv.get_into(A[3], small)
    results = await gather(*calls, kv.get(A[3]))
    wrong = errors.InvalidArgument
    assert list(map(type, results)) == [int, wrong, wrong, errors.TooLarge, bytes]
    assert small == b"\0"


async def test_only_writes_without_effect_are_repeated(kv, a):
    statuses = Status.OK, Status.EXISTS, Status.INDETERMINATE, Status.NOT_ENOUGH_REPLICAS
    a.says(Kind.STATUSES, wire.Statuses(bytes([*statuses, Status.MOVING])))
    stored, kept, unknown, few, moved = await gather(*[kv.put(key, b"v") for key in A[:5]])
    assert (stored, kept, moved) == (1, 0, 2)
    assert (type(unknown), type(few)) == (errors.Indeterminate, errors.NotEnoughReplicas)
    assert [head.body.keys for head in a.asked] == [A[:5], [A[4]]]


async def test_after_a_rejected_batch_only_the_offending_call_fails(kv, a):
    for _ in range(2):
        a.says(Kind.ERROR, wire.Error(Fault.BAD_REQUEST, "over this node's limit"))
    first, second = await gather(kv.put(A[0], b"v"), kv.put(A[1], b"v"))
    assert (type(first), second) == (errors.ProtocolError, 2)


async def test_a_batch_that_may_have_run_is_not_repeated_after_a_rejection(kv, a):
    a.trouble.append(lambda peer, _: peer.sock.close())
    run = a.script
    rejection = Kind.ERROR, wire.Error(Fault.DENIED, "revoked"), ()
    a.script = lambda head, frames: rejection if head.kind == Kind.PUT else run(head, frames)
    a.says(*rejection[:2])  # The resent batch may take either connection.
    results = await gather(kv.put(A[0], b"v"), kv.put(A[1], b"v"))
    assert list(map(type, results)) == [errors.Indeterminate] * 2


async def test_a_write_that_expires_in_the_queue_is_not_sent(kv, a):
    late, other = await gather(kv.put(A[0], b"v", timeout=1e-9), kv.put(A[1], b"v"))
    assert (type(late), other, a.values) == (errors.DeadlineExceeded, 2, {A[1]: b"v"})


async def test_a_get_that_expires_in_the_queue_is_not_sent(kv, a):
    late, other = await gather(kv.get(A[0], timeout=1e-9), kv.get(A[1]))
    assert (type(late), other) == (errors.DeadlineExceeded, None)
    assert [head.body.keys for head in a.asked] == [A[1:2]]


async def test_a_retry_delays_no_other_call_of_the_batch(kv, a):
    a.says(Kind.STATUSES, wire.Statuses(bytes([Status.STALLED, Status.OK])))
    a.trouble.append(lambda *_: None)
    stalled, served = [asyncio.create_task(kv.put(key, b"v")) for key in A[:2]]
    assert await served == 1
    assert stalled.cancel()


async def test_a_slow_node_delays_no_call_to_another(kv, stall):
    others = gather(*[kv.put(key, b"v") for key in B[:3]])
    slow = await stall(*[kv.put(key, b"v") for key in A[:3]])
    assert await others == [2] * 3
    assert await gather(*map(kv.get, B[:3])) == [b"v"] * 3
    assert not any(task.done() for task in slow)
    stall.release()
    assert await gather(*slow) == [2] * 3


@pytest.mark.parametrize(
    ("name", "arguments", "error", "result"),
    [("get", (), errors.DeadlineExceeded, b"v"), ("put", (b"v",), errors.Indeterminate, 2)],
)
async def test_each_call_has_its_own_deadline(
    kv, a, stall, name, arguments, error, result, monkeypatch
):
    now, clock = coalescing.monotonic(), coalescing.monotonic
    monkeypatch.setattr(coalescing, "monotonic", lambda: clock() if a.asked else now)
    a.values[A[1]], call = b"v", getattr(kv, name)
    short, long = await stall(call(A[0], *arguments, timeout=0.05), call(A[1], *arguments))
    with pytest.raises(error):
        await short
    assert not long.done()
    stall.release()
    assert await long == result
    assert len(a.asked) == 1, "neither call is sent again"


async def test_a_cancelled_get_leaves_its_buffer_alone(kv, a, stall):
    a.values = dict.fromkeys(A[:2], b"v")
    targets = [bytearray(1), bytearray(1)]
    cancelled, other = await stall(*map(kv.get_into, A, targets))
    cancelled.cancel()
    await gather(cancelled)
    targets[0] += b"resizable"
    stall.release()
    assert await other == 1
    assert targets == [b"\0resizable", b"v"]


async def test_a_call_that_is_cancelled_in_the_queue_is_not_sent(kv, a):
    cancelled, other = [asyncio.create_task(kv.put(key, b"v")) for key in A[:2]]
    await asyncio.sleep(0)
    cancelled.cancel()
    assert await other == 2
    assert a.values == {A[1]: b"v"}


@pytest.mark.parametrize("keys", [A[:1], [A[0], B[0]]], ids=["coalesced", "batch"])
async def test_a_resent_batch_does_not_undo_a_write_after_a_cancellation(
    kv, a, stall, keys, monkeypatch
):
    """The peer runs the resent request again, as a node would whose first copy was lost."""
    value, held, writes_to = bytearray(b"old"), [], coalesced._writes_to
    monkeypatch.setattr(coalesced, "_writes_to", lambda *x: held.append(writes_to(*x)) or held[-1])
    puts = kv.put(A[0], value), kv.put(A[1], b"other")
    cancelled, other = await stall(*puts, then=lambda peer, _: peer.sock.close())
    cancelled.cancel()
    await gather(cancelled)
    value.clear()
    later = asyncio.create_task(kv.batch_put(dict.fromkeys(keys, b"new")))
    await until(lambda: any(held))
    stall.release()
    assert (await other, await later) == (2, [2] * len(keys))
    first, resent, last = a.asked
    assert (first, last.body.keys) == (resent, A[:1])
    assert (a.values, kv._driver.orphans) == ({A[0]: b"new", A[1]: b"other"}, {})


async def test_a_batch_without_callers_is_cancelled_at_the_node(kv, a, stall):
    tasks = await stall(kv.put(A[0], b"old"), kv.put(A[1], b"old"))
    for task in tasks:
        task.cancel()
    await gather(*tasks)
    stall.release()
    assert await kv.put(A[0], b"new") == 2
    batch, cancel, _ = a.asked
    assert cancel.body.requests == [batch.request]


async def test_closing_ends_queued_calls_and_those_in_flight(kv, stall):
    tasks = await stall(kv.put(A[0], b"v"), kv.put(A[1], b"v"))
    tasks += [asyncio.create_task(kv.get(key)) for key in (A[0], B[0])]
    await asyncio.sleep(0)
    await kv.close()
    assert all(isinstance(result, errors.P2PKVError) for result in await gather(*tasks))
