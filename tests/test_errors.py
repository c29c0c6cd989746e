"""What the errors promise."""

from __future__ import annotations

import errno
import inspect
import pickle
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from p2pkv import errors
from p2pkv.errors import BatchError, Indeterminate, Miss, NotEnoughReplicas, P2PKVError, Unreachable
from p2pkv.host.node_lock import NodeIdInUse
from p2pkv.transport.rdma.ucx_library import UcxUnavailable

KINDS: list[type[P2PKVError]] = [
    e for _, e in inspect.getmembers(errors, inspect.isclass) if issubclass(e, P2PKVError)
]


@pytest.mark.parametrize("kind", KINDS, ids=lambda k: k.__name__)
def test_only_indeterminate_and_not_enough_replicas_may_have_taken_effect(
    kind: type[P2PKVError],
) -> None:
    assert kind.may_have_taken_effect == (kind in (Indeterminate, NotEnoughReplicas))


@pytest.mark.parametrize(
    "kind", [k for k in KINDS if k is not BatchError], ids=lambda k: k.__name__
)
def test_str_of_an_error_is_its_unquoted_message(kind: type[P2PKVError]) -> None:
    assert str(kind("key b'k' is gone")) == "key b'k' is gone"  # KeyError would quote it
    assert str(kind()) == kind.__name__


def test_a_batch_error_holds_each_outcome_and_reports_the_first_failure() -> None:
    error = BatchError([1, Unreachable("far"), None, Miss("gone")])
    assert str(error) == "2 of 4 keys failed; first: Unreachable: far"
    assert [type(f) for f in error.failures] == [Unreachable, Miss]
    assert error.results[0] == 1
    assert not error.indeterminate
    assert BatchError([Indeterminate("who knows")]).indeterminate


@pytest.mark.parametrize("kind", [Indeterminate, NotEnoughReplicas, P2PKVError])
def test_a_batch_may_have_taken_effect_if_a_failed_key_may(kind: type[P2PKVError]) -> None:
    assert BatchError([1, kind("failed")]).may_have_taken_effect == kind.may_have_taken_effect


def examples(kind: type[P2PKVError]) -> Iterator[P2PKVError]:
    arguments = {
        BatchError: [[1, memoryview(b"view"), Indeterminate("no response"), Miss("gone")]],
        errors.ConfigError: ["too small", "limits.key_bytes_max"],
        errors.CorruptValue: ["damaged", b"key", "n0"],
        errors.OutOfRange: ["too far", 7],
    }.get(kind, ["it failed"])
    yield kind(*arguments)
    amended = kind(*arguments)
    amended.args, amended.may_have_taken_effect = ("more detail", *amended.args[1:]), True
    yield amended


def content_of(value: Any) -> Any:
    if isinstance(value, list):
        return [content_of(each) for each in value]
    if not isinstance(value, P2PKVError):
        return value
    fields = {name: getattr(value, name, None) for name in dir(value) if name[0] != "_"}
    return str(value), {name: content_of(v) for name, v in fields.items() if not callable(v)}


def pickled(error: P2PKVError) -> P2PKVError:
    return pickle.loads(pickle.dumps(error))


def as_ray_raises_it(error: P2PKVError) -> P2PKVError:
    cause = pickled(error)

    class Proxy(type(cause)):
        def __init__(self) -> None:
            self.args = cause.args

        def __getattr__(self, name: str) -> Any:
            return getattr(cause, name)

        def __dir__(self) -> list[str]:
            return dir(cause)

    return Proxy()


@pytest.mark.parametrize("send", [pickled, as_ray_raises_it])
@pytest.mark.parametrize("kind", [*KINDS, NodeIdInUse, UcxUnavailable], ids=lambda k: k.__name__)
def test_an_error_keeps_its_message_and_fields_in_another_process(
    kind: type[P2PKVError], send: Callable[[P2PKVError], P2PKVError]
) -> None:
    for error in examples(kind):
        assert isinstance(arrived := send(error), kind)
        assert content_of(arrived) == content_of(error)


def test_too_many_open_files_has_the_errno_of_the_system() -> None:
    assert errors.TooManyOpenFiles("none left").errno == errno.EMFILE
