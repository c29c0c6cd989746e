"""Reads by one native call, and what is left of them for operations."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from dataside import PEER

from p2pkv.clock import SECOND_NS
from p2pkv.config import ClientConfig
from p2pkv.drivers.blocking_driver import SocketDriver
from p2pkv.drivers.direct_reads import QuickReads
from p2pkv.drivers.read_routes import ReadRoutes
from p2pkv.errors import BatchError, Unreachable
from p2pkv.operations.backoff import PATIENCE_PARTS
from p2pkv.operations.routing import Router
from p2pkv.protocol import wire


class Known:
    """Tells what a test says; ``late``: that somebody did not answer."""

    def __init__(self, answer: Any, late: bool = False) -> None:
        self.answer = answer
        self.late = late

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *_: self.answer

    def take_late(self) -> bool:
        late, self.late = self.late, False
        return late


class Ops:
    """In the place of operations: notes what is asked for."""

    def __init__(self, *answers: Any) -> None:
        self.answers = list(answers)
        self.asked: list[tuple[Any, ...]] = []

    def __getattr__(self, name: str) -> Callable[..., Iterator[Any]]:
        def operation(*arguments: Any) -> Iterator[Any]:
            self.asked.append((name, *arguments))
            answer = self.answers.pop(0)
            if isinstance(answer, Exception):
                raise answer
            return answer
            yield

        return operation


def a_table(backups: list[list[int]] | None = None) -> wire.Table:
    return wire.Table(
        fingerprint="f", revision=1, bucket_count=1, members=[PEER],
        endpoints=[["tcp://127.0.0.1:1"]], owners=[0], generations=[1], backups=backups or [],
    )  # fmt: skip


class Setting:
    def __init__(self, known: Known, *answers: Any, read: str = "primary", copies: bool = False):
        config = ClientConfig(seeds=("tcp://127.0.0.1:1",), timeout_s=5.0, read=read)
        self.router = Router()
        self.router.install(a_table([[0]] if copies else None))
        self.driver = SocketDriver(config, self.router)
        self.ops = Ops(*answers)
        self.reads = QuickReads(self.driver, self.ops)  # type: ignore[arg-type]
        self.driver.channels.take(1.0)
        channel = self.driver._acquire()
        self.routes: ReadRoutes = channel.routes
        self.routes.owners = known  # type: ignore[assignment]
        self.routes._table = self.router.table
        self.routes._patience = self.router.table.patience(read == "any")
        self.driver.channels.give(channel)


def test_what_is_known_needs_no_operation() -> None:
    s = Setting(Known([b"v"]))
    assert s.reads.batch_get(["k"], None) == [b"v"]
    assert s.reads.get_into("k", bytearray(1), None) == b"v"
    assert s.ops.asked == []
    assert len(s.driver.channels.idle) == 1


def test_the_rest_of_a_batch_is_one_operation() -> None:
    s = Setting(Known(([b"0", None, b"2", None], [1, 3])), [b"1", b"3"], [4, 5])
    assert s.reads.batch_get(list("abcd"), 2.0) == [b"0", b"1", b"2", b"3"]
    assert s.reads.batch_get_into(list("abcd"), list("wxyz"), 2.0)[1:] == [4, b"2", 5]
    assert s.ops.asked == [
        ("batch_get", ["b", "d"], 2.0),
        ("batch_get_into", ["b", "d"], ["x", "z"], 2.0),
    ]


class Here:
    """A mapped index that tells of the keys that are told of here."""

    reader = object()

    def __init__(self, **values: bytes) -> None:
        self.values = values

    def get(self, keys: list[str]) -> Any:
        left = [i for i, key in enumerate(keys) if key not in self.values]
        return [self.values.get(key) for key in keys], left

    def get_into(self, keys: list[str], targets: list[Any]) -> Any:
        return self.get(keys)

    def exists(self, keys: list[str]) -> bytes:
        return bytes([1 if key in self.values else 2 for key in keys])


def test_what_is_mapped_is_taken_from_there_and_only_the_rest_asked_for() -> None:
    s = Setting(Known(([b"2", None], [1])), [b"3"], [b"3"], [b"3"])
    s.reads._published = Here(a=b"1", d=b"4")  # type: ignore[assignment]
    keys, targets = list("abcd"), list("wxyz")
    assert s.reads.batch_get(keys, None) == [b"1", b"2", b"3", b"4"]
    assert s.reads.batch_get_into(keys, targets, None) == [b"1", b"2", b"3", b"4"]
    assert s.reads.batch_exists(keys, None) == [True, b"2", b"3", True]
    assert [asked[1] for asked in s.ops.asked] == [["c"]] * 3
    assert s.ops.asked[1][2] == ["y"]


def test_one_that_is_mapped_needs_nobody() -> None:
    s = Setting(Known(NotImplemented))
    s.reads._published = Here(a=b"1")  # type: ignore[assignment]
    assert s.reads.get("a", None) == b"1"
    assert s.reads.get_into("a", bytearray(1), None) == b"1"
    assert s.reads.exists("a", None) is True
    assert s.reads.batch_get(["a"], None) == [b"1"]
    assert s.reads.batch_exists(["a"], None) == [True]
    assert s.ops.asked == []


def test_errors_of_the_rest_stand_in_their_places() -> None:
    wrong = Unreachable("b")
    s = Setting(Known(([True, False, True], [1])), BatchError([wrong]))
    with pytest.raises(BatchError) as error:
        s.reads.batch_exists(list("abc"), None)
    assert error.value.results == [True, wrong, True]


def test_where_nothing_is_known_all_is_an_operation() -> None:
    s = Setting(Known(NotImplemented), b"v", 1, True, [b"v"], [1], [True], 1)
    keys, targets = ["k"], [bytearray(1)]
    assert s.reads.get("k", None) == b"v"
    assert s.reads.get_into("k", targets[0], None) == 1
    assert s.reads.exists("k", None) is True
    assert s.reads.batch_get(keys, None) == [b"v"]
    assert s.reads.batch_get_into(keys, targets, None) == [1]
    assert s.reads.batch_exists(keys, None) == [True]
    assert s.reads.match_prefix(keys, None) == 1
    assert len(s.ops.asked) == 7


@pytest.mark.parametrize(
    ("read", "copies", "given", "left"),
    [
        ("primary", False, None, 0.001),
        ("primary", False, 8.0, 3.0),
        ("primary", True, None, 4.0),
        ("any", True, 1.5, 1.5 - 1.5 / PATIENCE_PARTS),
        ("any", False, 1.5, 0.001),
    ],
)
def test_the_time_that_an_owner_was_waited_for_is_gone(
    read: str, copies: bool, given: float | None, left: float
) -> None:
    s = Setting(Known(NotImplemented, late=True), b"v", b"w", read=read, copies=copies)
    assert s.reads.get("k", given) == b"v"
    assert s.ops.asked[0][2] == pytest.approx(left)
    assert s.reads.get("k", given) == b"w"
    assert s.ops.asked[1][2] == given


def test_patience_ends_sooner_where_there_are_copies() -> None:
    router = Router()
    router.install(a_table())
    assert router.table is not None
    assert router.table.patience(True) == (5 * SECOND_NS, 1)
