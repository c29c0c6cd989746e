"""Direct calls, and how operations go on with them: both clients, two owners that do as told."""

from __future__ import annotations

import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import numpy as np
import pytest
from dataside import DataPeer, Wire
from rawpeer import table_of
from ways import KIB, MIB, Blocking
from xxhash import xxh3_64_intdigest

from p2pkv import BatchError, Client, ClientConfig, errors, ring
from p2pkv.calls.drivers import fast_path
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.protocol import payloads, wire
from p2pkv.protocol.requests import PartialResult
from p2pkv.protocol.wire import Fault, Kind, Status
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.stream import configure, message

A, B = ([k for i in range(9000) if ring.bucket_of(k := b"%d" % i, 2) == b] for b in (0, 1))
"""Keys of each owner."""
PAUSE_S = 0.01
"""Longer than a direct call waits, where it is ``impatient``."""


class Owner(DataPeer):
    """Keeps values. Each of ``trouble`` takes the place of sending one answer."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.asked: list[wire.Head] = []
        self.trouble: list[Callable[[Wire, bytes], object]] = []
        self.table: Any = None
        super().__init__(self._run_request, self._serve_data, receive_buffer=64 * KIB)

    def _run_request(self, head: wire.Head, frames: list[bytes]) -> Any:
        if head.kind == Kind.ROUTES:
            return Kind.TABLE, self.table, ()
        self.asked.append(head)
        if head.kind in (Kind.CANCEL, Kind.OBSTACLE):
            return Kind.PONG, wire.Empty(), ()
        keys = head.body.keys
        if head.kind == Kind.PUT:
            values = payloads.packed([b"".join(frames)], head.body.sizes)
            self.values.update(zip(keys, map(bytes, values), strict=True))
            return Kind.STATUSES, wire.Statuses(b"", b"\2" * len(keys)), ()
        statuses = bytes([key not in self.values for key in keys])
        if head.kind == Kind.MATCH:
            return Kind.MATCHED, wire.Matched((statuses + b"\1").index(1), max(statuses)), ()
        for key in keys if head.kind == Kind.DELETE else ():
            self.values.pop(key, None)
        if head.kind in (Kind.EXISTS, Kind.DELETE):
            return Kind.STATUSES, wire.Statuses(statuses), ()
        found = [self.values.get(key, b"") for key in keys]
        return Kind.VALUES, wire.Values(statuses, list(map(len, found)), []), [*filter(len, found)]

    def _serve_data(self, peer: Wire) -> None:
        configure(peer.sock)
        while True:
            head, payload = peer.receive()
            kind, body, frames = self._run_request(head, [payload])
            data = b"".join([message(kind, head.request, 1, body, sum(map(len, frames))), *frames])
            self.trouble.pop(0)(peer, data) if self.trouble else peer.sock.sendall(data)

    def pauses(self, at: int, pause_s: float = PAUSE_S) -> None:
        def in_two(peer: Wire, data: bytes) -> None:
            peer.sock.sendall(data[:at])
            time.sleep(pause_s)
            peer.sock.sendall(data[at:])

        self.trouble.append(in_two)

    def says(self, kind: Kind, body: wire.Body) -> None:
        self.trouble.append(lambda peer, _: peer.send(kind, self.asked[-1].request, body))


@pytest.fixture
def a() -> Iterator[Owner]:
    with Owner() as owner:
        yield owner


@pytest.fixture
def b() -> Iterator[Owner]:
    with Owner() as owner:
        yield owner


@pytest.fixture(params=["blocking", "asyncio"])
def kv(request: pytest.FixtureRequest, a: Owner, b: Owner) -> Iterator[Any]:
    a.table = b.table = table = table_of(a.endpoint, b.endpoint)
    config = ClientConfig(seeds=(a.endpoint,), timeout_s=20.0)
    kv: Any = Client.from_config(config) if request.param == "blocking" else Blocking(config)
    driver = getattr(kv, "_client", kv)._driver

    def connected() -> bool:
        kv.batch_exists([A[0], B[0]])
        return all(driver.path_to(member) == "tcp" for member in table.members)

    wait_for(connected, "data connections")
    a.asked.clear()
    b.asked.clear()
    yield kv
    kv.close()


blocking = pytest.mark.parametrize("kv", ["blocking"], indirect=True)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(fast_path.BLOCKING, "sleep_ns", 3_000_000)


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(fast_path.BLOCKING, "sleep_ns", 5_000_000_000)


def all_calls(kv: Any, before: Callable[[], object] = lambda: None, size: int = 40_000) -> None:
    values = {A[0]: os.urandom(size), B[0]: b"b", A[1]: b"", A[2].decode(): os.urandom(size)}
    keys, found = [*values, A[3], B[0]], [*values.values(), None, b"b"]
    targets = [bytearray(size) for _ in keys]
    gathered = [[value[:1], b"", value[1:777], value[777:]] for value in values.values()]
    scattered = [[bytearray(5), bytearray(size - 6), bytearray(1)] for _ in keys]
    for call, arguments, result in (
        (kv.batch_put_from, [list(values), gathered], [2] * 4),
        (kv.batch_get_into, [keys, scattered], [size, 1, 0, size, None, 1]),
        (kv.batch_put, [values], [2] * 4),
        (kv.batch_get, [keys], found),
        (kv.batch_get_into, [keys, targets], [size, 1, 0, size, None, 1]),
        (kv.batch_exists, [keys], [value is not None for value in found]),
        (kv.match_prefix, [keys], 4),
        (kv.match_prefix, [[A[0], B[1], A[1]]], 1),
        (kv.get, [A[0]], found[0]),
        (kv.put, [A[0], b"new"], 2),
        (kv.batch_delete, [[A[0], A[3], B[0]]], [True, False, True]),
        (kv.put_tensor, [A[4], np.ones(size, "u1")], 2),
        (lambda key: kv.get_tensor(key).sum(), [A[4]], size),
    ):
        before()
        assert call(*arguments) == result
    assert targets == [(value or b"").ljust(size, b"\0") for value in found]
    assert list(map(b"".join, scattered)) == targets


@blocking
def test_ordinary_calls_complete_on_the_fast_path(
    patient: None, kv: Any, a: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(Operations, "context")
    all_calls(kv)
    assert kv.batch_put({key: key for key in A + B}, ttl=2, soft_pin=True) == [2] * 9000
    assert a.asked[-1].body.options == wire.PutOptions(soft_pin=True, ttl_ms=2000)
    assert kv.batch_get(B + A) == B + A


def test_calls_with_checksums_complete_on_the_fast_path(
    patient: None, a: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    a.table = table_of(a.endpoint)
    values = {b"empty": b"", b"short": b"v", b"long": os.urandom(40_000)}
    with Client(seeds=a.endpoint, checksums="remote", timeout=60) as kv:
        (member,) = a.table.members
        wait_for(lambda: not kv.exists("k") and kv._driver.path_to(member) == "tcp", "a path")
        monkeypatch.delattr(Operations, "context")
        kv.batch_put(values)
        assert kv.batch_get(list(values)) == list(values.values())
    put, get = (head.body for head in a.asked[-2:])
    assert put.checksums == list(map(xxh3_64_intdigest, values.values()))
    assert get == wire.Get(list(values), checksums=wire.Checksums.SENT)


def test_checksums_cover_all_parts_of_a_value(patient: None, a: Owner) -> None:
    a.table = table_of(a.endpoint)
    value, target = os.urandom(1000), [bytearray(300), bytearray(1), bytearray(900)]
    checksum = xxh3_64_intdigest(value)

    def answer_with(sent: bytes) -> None:
        body = wire.Values(b"", [len(sent)], [], checksums=[checksum])
        a.trouble.append(
            lambda peer, _: peer.sock.sendall(
                message(Kind.VALUES, a.asked[-1].request, 1, body, len(sent)) + sent
            )
        )

    with Client(seeds=a.endpoint, checksums="remote", timeout=60) as kv:
        (member,) = a.table.members
        wait_for(lambda: not kv.exists("k") and kv._driver.path_to(member) == "tcp", "a path")
        kv.put_from("k", [value[:7], value[7:]])
        assert a.asked[-1].body.checksums == [checksum]
        for sent, requests in ((value, 1), (value[:-1] + bytes([value[-1] ^ 1]), 2)):
            a.asked.clear()
            answer_with(sent)
            assert kv.get_into("k", target) == len(value)
            assert (b"".join(target)[: len(value)], len(a.asked)) == (value, requests)


@blocking
def test_a_response_with_the_wrong_range_is_a_protocol_error(
    patient: None, kv: Any, a: Owner
) -> None:
    a.says(Kind.VALUES, wire.Values(b"", [0], [], totals=[10]))
    with pytest.raises(errors.ProtocolError, match="0 bytes from 2 of 10"):
        kv.get_range(A[0], 2, 3)


@pytest.mark.parametrize("at", [0, 5, 33, 1000, 50_000, -1])
def test_python_resumes_a_slow_response_at_any_byte_without_resending(
    impatient: None, kv: Any, a: Owner, b: Owner, at: int
) -> None:
    all_calls(kv, lambda: a.pauses(at))
    assert (len(a.asked), len(b.asked), a.data.connections) == (13, 9, 1)


def test_a_put_that_fills_the_socket_buffer_is_sent_completely(
    impatient: None, kv: Any, a: Owner
) -> None:
    a.pauses(1000, 0.1)  # after its answer
    kv.get(A[0])
    value = os.urandom(8 * MIB)
    assert kv.batch_put({A[0]: value, A[1]: b"behind"}) == [2, 2]
    assert (a.values, len(a.asked)) == ({A[0]: value, A[1]: b"behind"}, 2)


def test_a_put_whose_response_is_lost_is_resent_with_the_same_id(kv: Any, a: Owner) -> None:
    a.trouble.append(lambda peer, data: (peer.sock.sendall(data[:20]), peer.sock.close()))
    assert kv.batch_put({A[0]: b"a", B[0]: b"b"}) == [2, 2]
    first, second = a.asked
    assert first == second


@pytest.mark.timed
@blocking
def test_no_put_is_sent_on_a_connection_that_ended_while_it_was_idle(
    kv: Any, a: Owner, hold_deadlines: Any
) -> None:
    """It would be Indeterminate."""
    (checkout,) = kv._driver._channels.idle
    monitor = checkout.thing.peers[a.table.members[0]].link.monitor
    ended = select.poll()  # Unlike ZeroMQ's own poll, this leaves the event to the client.
    ended.register(monitor.fileno(), select.POLLIN)
    a.stop()
    wait_for(lambda: ended.poll(0), "ZeroMQ's thread has noticed the end")
    time.sleep(0.002)  # A connection counts as idle after a millisecond.
    hold_deadlines()
    with pytest.raises(errors.Unreachable):
        kv.put(A[0], b"v", timeout=0.1)


@pytest.mark.parametrize(
    "answer",
    [
        (Kind.STATUSES, wire.Statuses(bytes([Status.NOT_PRIMARY]))),
        (Kind.ERROR, wire.Error(Fault.NO_SESSION, "forgotten")),
    ],
)
def test_a_put_that_has_not_run_is_retried_with_a_new_id(
    kv: Any, a: Owner, b: Owner, answer: Any
) -> None:
    a.says(*answer)
    assert kv.batch_put({A[0]: b"a", B[0]: b"b"}) == [2, 2]
    assert (len({head.request for head in a.asked}), len(b.asked)) == (2, 1)


def test_batch_errors_appear_at_the_positions_of_their_keys(kv: Any, a: Owner) -> None:
    a.says(Kind.STATUSES, wire.Statuses(bytes([Status.EXISTS, Status.OUT_OF_MEMORY])))
    with pytest.raises(BatchError) as caught:
        kv.batch_put({A[0]: b"long", B[0]: b"b", A[1]: b"a"})
    assert caught.value.results[:2] == [0, 2]
    assert isinstance(caught.value.results[2], errors.OutOfMemory)
    targets = [bytearray(1) for _ in range(3)]
    with pytest.raises(BatchError) as caught:
        kv.batch_get_into([A[0], B[0], A[1]], targets)
    assert isinstance(caught.value.results[0], errors.TooLarge)
    assert targets == [b"\0", b"b", b"a"]


@pytest.mark.timed
def test_a_timed_out_put_is_cancelled_before_the_next_write(kv: Any, a: Owner) -> None:
    a.trouble.append(lambda *_: None)
    with pytest.raises(errors.Indeterminate):
        kv.put(A[0], b"late", timeout=0.1)
    wait_for(lambda: not a.trouble, "the owner has the late put")
    assert kv.put(A[0], b"next") == 2
    late, cancel, _ = a.asked
    assert cancel.body.requests == [late.request]


@blocking
@pytest.mark.parametrize("write", [lambda kv: kv.put(A[0], b"v"), lambda kv: kv.delete(A[0])])
def test_an_interrupted_write_is_cancelled_before_the_next_write(
    patient: None, kv: Any, a: Owner, write: Any
) -> None:
    main = threading.get_ident()
    a.trouble.append(lambda *_: (time.sleep(0.02), signal.pthread_kill(main, signal.SIGUSR1)))
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            write(kv)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert kv.put(A[0], b"next") == 2
    interrupted, cancel, _ = a.asked
    assert cancel.body.requests == [interrupted.request]


@pytest.mark.parametrize("write", [lambda kv: kv.put(A[0], b"v"), lambda kv: kv.delete(A[0])])
def test_a_write_follows_the_cancel_on_the_control_connection(
    kv: Any, a: Owner, write: Any
) -> None:
    driver = getattr(kv, "_client", kv)._driver
    driver._shared.abandoned[a.table.members[0], bytes(16), 7] = None
    a.trouble.append(lambda peer, data: peer.sock.sendall(data))
    write(kv)
    cancel, _ = a.asked
    assert cancel.body.requests == [7]
    assert a.trouble, "the data connection is unused"


def interrupted_at(step: int, call: Callable[[], object]) -> bool:
    """Whether it came so far. Steps are where signals are handled, on the way to a channel and
    back: as a function begins, and after a native one."""
    steps = count()

    def look(frame: Any, event: str, _: object) -> None:
        name = os.path.basename(frame.f_code.co_filename)
        ours = name in ("client.py", "blocking_driver.py", "pool.py")
        if ours and event in ("call", "c_return") and next(steps) == step:
            raise KeyboardInterrupt

    try:
        sys.setprofile(look)
        call()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


@pytest.mark.parametrize("way", ["direct", "begun", "operation"])
def test_an_interrupt_at_any_step_leaks_no_pooled_connection(
    way: str, a: Owner, b: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    if way == "begun":
        monkeypatch.setattr(fast_path, "_wait_ns", lambda _: 0)
    a.table = b.table = table_of(a.endpoint, b.endpoint)
    with Client(seeds=a.endpoint, timeout=10, connections_max=1) as kv:
        put = kv.put_from if way == "operation" else kv.put
        for step in count():
            for _ in range(2):  # the second makes the data connection
                assert kv.put(A[0], b"next") == 2
            if not interrupted_at(step, lambda: put(A[0], b"interrupted")):
                break
        assert step > 3


def test_invalid_arguments_raise_before_anything_is_sent(kv: Any, a: Owner) -> None:
    wrong = [(kv.batch_get, [A[0], key]) for key in ("", b"k" * 1025, None, 1, "\ud800")]
    wrong += [(kv.put, A[0], value) for value in ("text", None, memoryview(bytes(8))[::2])]
    wrong += [(kv.batch_get_into, [A[0]], targets) for targets in ([], [b"fixed"], [None])]
    for call, *arguments in wrong:
        with pytest.raises(errors.InvalidArgument):
            call(*arguments)
    for timeout in (0, -1, "1", True, float("nan")):
        with pytest.raises(errors.InvalidArgument, match="timeout"):
            kv.get(A[0], timeout=timeout)
    assert a.asked == []


@blocking
def test_large_gets_are_intact_under_gil_contention(patient: None, kv: Any) -> None:
    """The end of a long answer is then received while the GIL is waited for."""
    values = {key: os.urandom(MIB) for key in A[:5] + B[:5]}
    kv.batch_put(values)
    done = threading.Event()

    def keep_the_gil() -> None:
        while not done.is_set():
            pass

    threading.Thread(target=keep_the_gil).start()
    try:
        for _ in range(3):
            assert kv.batch_get(list(values)) == list(values.values())
    finally:
        done.set()


def test_results_of_the_index_and_of_requests_are_merged_by_position() -> None:
    rest = PartialResult([None, b"c", None], [0], [("owner", [2])])
    assert fast_path._merged([None, b"b", None, None], [0, 2, 3], rest) == PartialResult(
        [None, b"b", b"c", None], [0], [("owner", [3])]
    )
    assert fast_path._merged([b"a", None], [1], [b"b"]) == [b"a", b"b"]


def test_options_reach_the_nodes(kv: Any, a: Owner) -> None:
    keys = [A[0], B[0]]
    assert kv.batch_put(dict.fromkeys(keys, b"v"), ttl=1, batch=True, cost=0.5) == [2, 2]
    assert kv.match_prefix(keys, prefetch=True, within=9) == kv.prefetch(keys) == 2
    assert kv.batch_get(keys, within=9) == [b"v", b"v"]
    assert a.asked[0].body.options == wire.PutOptions(ttl_ms=1000, batch=True, cost_us=500_000)
    assert [head.body for head in a.asked[1:]] == [
        wire.Exists(A[:1], True, True, 9000),
        wire.Exists(A[:1], True, True),
        wire.Get(A[:1], within_ms=9000),
    ]


@pytest.mark.timed
def test_a_node_that_is_too_old_is_rejected_with_upgrade_advice(
    a: Owner, hold_deadlines: Any
) -> None:
    a.table, a.abilities = table_of(a.endpoint), wire.Abilities(hot=1)
    hold_deadlines()
    with Client(seeds=a.endpoint) as kv, pytest.raises(errors.P2PKVError, match=r"0\.12 first"):
        kv.get("k", timeout=1)


def test_the_first_put_of_a_batch_client_has_the_batch_option(a: Owner) -> None:
    a.table = table_of(a.endpoint)
    with Client(seeds=a.endpoint, batch=True) as kv:
        kv.put("k", b"v")
    assert a.asked[0].body.options == wire.PutOptions(batch=True)
