"""Batches over the read connections to several owners, in one native call."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from indexside import BUCKETS
from readside import ReadClient, serving, within

from p2pkv import _native, ring
from p2pkv._native.reads import Owners, ReadEnd, owners_of
from p2pkv.clock import monotonic

pytestmark = pytest.mark.skipif(not _native.available, reason="the native module was not built")

S = 1_000_000_000
MIB = 1 << 20
MEMBERS = [bucket % 3 - 1 for bucket in range(BUCKETS)]
"""Whose each bucket is: nobody's, the first one's, the second one's."""


def key_of(member: int, number: int = 0) -> bytes:
    """A key in a bucket of this member."""
    for i in range(10_000):
        key = b"%d/%d/%d" % (member, number, i)
        if MEMBERS[ring.bucket_of(key, BUCKETS)] == member:
            return key
    raise AssertionError("no such key")


class Two:
    """Two nodes, and connections to them."""

    def __init__(self, stack: ExitStack, arena_bytes: int = MIB) -> None:
        self.hosts = [stack.enter_context(serving(arena_bytes)) for _ in range(2)]
        self.clients = [ReadClient(host.connect()) for host in self.hosts]
        for client in self.clients:
            client.end.use_until(within(3600))
        self.owners = joined(*[client.end for client in self.clients])

    def put(self, member: int, value: bytes, number: int = 0) -> bytes:
        key = key_of(member, number)
        self.hosts[member].put(key, value)
        return key


def joined(*ends: ReadEnd | None, timeout_s: float = 10.0, part: int = 1) -> Owners:
    return owners_of(MEMBERS, ends, int(timeout_s * S), 3600 * S, part)


@pytest.fixture
def two() -> Iterator[Two]:
    with ExitStack() as stack:
        yield Two(stack)


def test_each_owner_is_asked_for_its_keys_and_results_stand_in_their_order(two: Two) -> None:
    keys = [two.put(i % 2, b"%d" % i * i, i) for i in range(100)]
    missing = [key_of(1, 200), key_of(0, 200)]
    assert two.owners.batch_get(keys + missing, None) == [b"%d" % i * i for i in range(100)] + [
        None,
        None,
    ]
    targets = [bytearray(200) for _ in keys]
    assert two.owners.batch_get_into(keys, targets, None) == [
        len(b"%d" % i) * i for i in range(100)
    ]
    assert all(t.startswith(b"%d" % i * i) for i, t in enumerate(targets))
    assert two.owners.batch_exists([*missing, *keys], None) == [False] * 2 + [True] * 100
    assert two.owners.match_prefix(keys, None) == 100
    assert two.owners.match_prefix([*keys[:31], missing[0], *keys], None) == 31
    assert [two.owners.get(key, None) for key in (keys[7], missing[0])] == [b"7" * 7, None]


def test_text_is_a_key_as_well(two: Two) -> None:
    key = two.put(0, b"v")
    assert two.owners.get(key.decode(), None) == b"v"
    assert two.owners.batch_get([key.decode(), key], 1.5) == [b"v", b"v"]


def test_what_nobody_here_answers_for_is_left_by_number(two: Two) -> None:
    there, nobodys = two.put(1, b"v"), key_of(-1)
    long = key_of(0, 10**200)  # not published
    keys = [nobodys, there, long]
    assert two.owners.batch_get(keys, None) == ([None, b"v", None], [0, 2])
    target = bytearray(1)
    assert two.owners.batch_get_into(keys, [bytearray(1), target, bytearray(1)], None) == (
        [None, 1, None],
        [0, 2],
    )
    assert two.owners.batch_exists(keys, None) == ([False, True, False], [0, 2])
    assert two.owners.match_prefix([there, nobodys], None) is NotImplemented
    assert two.owners.match_prefix([there, long], None) is NotImplemented
    assert two.owners.match_prefix([there, key_of(0), nobodys], None) == 1
    for key in (nobodys, long):
        assert two.owners.get(key, None) is NotImplemented
        assert two.owners.batch_get([key], None) is NotImplemented


def test_a_value_that_does_not_fit_is_left_and_its_target_unchanged(two: Two) -> None:
    keys = [two.put(0, b"abc" * 20_000, 1), two.put(0, b"de", 2), two.put(1, b"fgh", 3)]
    targets = [bytearray(b"xy"), bytearray(2), bytearray(4)]
    assert two.owners.batch_get_into(keys, targets, None) == ([None, 2, 3], [0])
    assert targets == [b"xy", b"de", b"fgh\0"]


@pytest.mark.parametrize(
    "bad",
    [
        ([], None),
        ((b"k",), None),
        (b"k", None),
        ([b"k", 1], None),
        ([b"k", b""], None),
        ([b"k" * 1025], None),
        (["\ud800"], None),
        ([b"k"] * 4097, None),
        ([b"k"], "soon"),
        ([b"k"], 0),
        ([b"k"], -1.0),
        ([b"k"], float("nan")),
        ([b"k"], 1e9),
    ],
    ids=repr,
)
def test_what_is_wrong_with_arguments_is_for_others_to_tell(two: Two, bad: Any) -> None:
    keys, timeout = bad
    for call in (two.owners.batch_get, two.owners.batch_exists, two.owners.match_prefix):
        assert call(keys, timeout) is NotImplemented
    assert two.owners.batch_get_into(keys, [bytearray(1)] * len(keys), timeout) is NotImplemented
    if isinstance(keys, list) and keys:
        assert two.owners.get(keys[-1], timeout) is NotImplemented or len(keys) == 4097


@pytest.mark.parametrize("targets", [[b"r"], [(1, 2)], [], [bytearray(1)] * 2, (bytearray(1),)])
def test_what_cannot_be_written_to_is_left(two: Two, targets: Any) -> None:
    assert two.owners.batch_get_into([two.put(0, b"v")], targets, None) is NotImplemented


def test_who_does_not_answer_in_time_is_not_asked_again(two: Two) -> None:
    there, silent = two.put(0, b"v"), socket.create_server(("127.0.0.1", 0))
    sock = socket.create_connection(silent.getsockname())
    end = ReadEnd(sock.fileno(), MIB, 0)
    end.use_until(within(3600))
    owners = joined(two.clients[0].end, end, timeout_s=0.3, part=3)
    assert owners.batch_get([key_of(1), there], None) == ([None, b"v"], [0])
    assert end.torn
    assert owners.take_late()
    assert not owners.take_late()
    assert owners.batch_get([key_of(1), there], 10.0) == ([None, b"v"], [0])
    assert owners.get(key_of(1), None) is NotImplemented
    assert not owners.take_late()
    sock.close()
    silent.close()


def test_an_owner_that_ends_takes_only_its_own_keys_with_it(two: Two) -> None:
    keys = [two.put(0, b"v"), two.put(1, b"w")]
    assert two.owners.batch_exists(keys, None) == [True, True], "both have accepted us"
    two.hosts[1].threads.close()
    assert two.owners.batch_get(keys, None) == ([b"v", None], [1])
    assert two.clients[1].end.torn
    assert not two.owners.take_late()
    assert two.owners.batch_exists(keys, None) == ([True, False], [1])


def test_a_connection_is_used_until_its_time_and_not_once_it_is_closed(two: Two) -> None:
    key = two.put(0, b"v")
    two.clients[0].end.use_until(monotonic())
    assert two.owners.get(key, None) is NotImplemented
    two.clients[0].end.use_until(within())
    assert two.owners.get(key, None) == b"v"
    two.clients[0].end.close()
    assert two.owners.get(key, None) is NotImplemented


def test_another_process_asks_nobody(two: Two) -> None:
    key = two.put(0, b"v")
    child = os.fork()
    if child == 0:
        known = two.owners.get(key, None), two.owners.batch_get([key], None)
        os._exit(known != (NotImplemented, NotImplemented))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert two.owners.get(key, None) == b"v"


def test_an_interrupt_ends_the_call_and_the_connection() -> None:
    silent = socket.create_server(("127.0.0.1", 0))
    sock = socket.create_connection(silent.getsockname())
    end = ReadEnd(sock.fileno(), MIB, 0)
    end.use_until(within(3600))
    owners = joined(end, None)

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    try:
        with pytest.raises(KeyboardInterrupt):
            owners.batch_get([key_of(0)], None)
    finally:
        signal.signal(signal.SIGALRM, before)
    assert end.torn
    assert owners.get(key_of(0), None) is NotImplemented
    sock.close()
    silent.close()


def test_a_busy_thread_beside_them_changes_no_byte() -> None:
    """Then the end of a long batch arrives while the GIL is waited for."""
    with ExitStack() as stack:
        two = Two(stack, 32 * MIB)
        values = [os.urandom(MIB) for _ in range(24)]
        keys = [two.put(i % 2, value, i) for i, value in enumerate(values)]
        targets = [bytearray(MIB) for _ in keys]
        done = False

        def spin() -> None:
            while not done:
                pass

        thread = threading.Thread(target=spin)
        thread.start()
        try:
            for _ in range(5):
                for target in targets:
                    target[:] = bytes(MIB)
                assert two.owners.batch_get_into(keys, targets, None) == [MIB] * 24
                assert targets == values
                assert two.owners.batch_get(keys, None) == values
        finally:
            done = True
            thread.join()
