from __future__ import annotations

import hashlib
import itertools
import os
from collections import Counter
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv import ConfigError, ring
from p2pkv.adapters.lmcache.locks import Locks
from p2pkv.adapters.lmcache.names import EngineNames, ObjectNames
from p2pkv.adapters.lmcache.options import read
from p2pkv.adapters.lmcache.tasks import Tasks
from p2pkv.types import KEY_BYTES_MAX


def key(**changes: Any) -> Any:
    fields = {
        "chunk_hash": b"\x01\x02",
        "model_name": "m",
        "kv_rank": 1,
        "object_group_id": 0,
        "cache_salt": "",
    }
    return SimpleNamespace(**fields | changes)


# -- names


@pytest.mark.parametrize(
    "change",
    [
        {"chunk_hash": b"\x01\x03"},
        {"model_name": "n"},
        {"kv_rank": 2},
        {"object_group_id": 1},
        {"cache_salt": "alice"},
    ],
)
def test_every_field_of_a_key_is_in_its_name(change: dict[str, Any]) -> None:
    assert ObjectNames("").of(key()) != ObjectNames("").of(key(**change))


def test_namespaces_and_encodings_are_kept_apart() -> None:
    one = SimpleNamespace(to_string=lambda: "m@1@0@ff@float")
    names = [
        EngineNames("", "naive", True),
        EngineNames("", "naive", False),
        EngineNames("", "cachegen", True),
        EngineNames("x", "naive", True),
    ]
    assert len({each.of(one) for each in names}) == 4


def test_braces_in_a_model_name_do_not_act_as_a_hash_tag() -> None:
    names = [ObjectNames("").of(key(model_name="{m}", chunk_hash=bytes([i]))) for i in range(8)]
    assert len(set(map(ring.route, names))) == 8


def test_long_names_are_cut_and_stay_distinct() -> None:
    names = {
        ObjectNames("").of(key(model_name="m" * 2000, chunk_hash=bytes([i]))) for i in range(2)
    }
    assert {len(name) for name in names} == {KEY_BYTES_MAX}
    assert len(names) == 2


def tagged(*tags: tuple[str, str], model: str = "m") -> Any:
    """A CacheEngineKey; tests/engines/test_fit_lmcache.py has LMCache's own."""
    text = "@".join([model, "1@0@ff@float", *map("%".join, tags)])
    return SimpleNamespace(to_string=lambda: text, tags=tags or None)


def name_in_0_2_0(text: str) -> bytes:
    data = text.replace("{", "%7B").replace("}", "%7D").encode()
    digest = hashlib.sha256(data).hexdigest().encode()
    return data if len(data) <= KEY_BYTES_MAX else data[: KEY_BYTES_MAX - 64] + digest


def texts(pieces: Sequence[str], most: int) -> set[str]:
    return {"".join(p) for n in range(most + 1) for p in itertools.product(pieces, repeat=n)}


def assert_apart(names: Sequence[tuple[bytes, bytes]]) -> None:
    """Takes the new and the old name of each input. No new name is a name of another input."""
    assert len({new for new, _ in names}) == len(names)
    inputs = Counter(old for _, old in names)
    assert max(inputs.values()) > 1
    assert [new for new, old in names if inputs[new] > (new == old)] == []
    assert all(ring.route(new) == new and len(new) <= KEY_BYTES_MAX for new, _ in names)


@pytest.mark.parametrize("stem", ["m", "m" * 2000], ids=["short", "long"])
def test_salts_and_models_never_collide_with_current_or_0_2_0_names_of_others(stem: str) -> None:
    models = [stem, stem + "{", stem + "%7B"]
    salts = texts(["{", "}", "%", "7B", "7D", "7b", "25", "a"], 3) | {"%7Ba%7D", "%257Ba%257D"}
    assert_apart(
        [
            (
                ObjectNames("").of(key(model_name=model, cache_salt=salt)),
                name_in_0_2_0(f"lmc-l2:/{model}@1@0@{salt}@0102"),
            )
            for model in models
            for salt in salts
        ]
    )


def test_tags_never_collide_with_current_or_0_2_0_names_of_other_tags() -> None:
    words = texts(["{", "%", "7B", "@", "a"], 3)
    keys = [tagged(), tagged(model="{"), tagged(model="%7B"), tagged(("a", ""), ("", ""))]
    keys += [tagged(("a", "b"), model=model) for model in ("{", "%7B")]
    keys += [tagged(tag) for tag in itertools.product(words, words)]
    names = EngineNames("", "naive", False)
    assert_apart([(names.of(k), name_in_0_2_0(f"lmc:/naive/{k.to_string()}")) for k in keys])


@pytest.mark.parametrize("word", ["", "alice", "7Bob", "a b", "é", "x" * 2000], ids=lambda w: w[:9])
def test_an_unambiguous_name_is_unchanged_since_0_2_0(word: str) -> None:
    for salt in word, f"50%{word}".replace("%7B", "%7b"):
        name = ObjectNames("n").of(key(cache_salt=salt))
        assert name == name_in_0_2_0(f"lmc-l2:n/m@1@0@{salt}@0102")
    for k in tagged(model=word), tagged(("user", word)), tagged(("user", f"{word}@example.com")):
        name = EngineNames("n", "naive", True).of(k)
        assert name == name_in_0_2_0(f"lmc:n/naive+header/{k.to_string()}")


def test_salts_with_lone_surrogates_get_distinct_names() -> None:
    assert len({ObjectNames("").of(key(cache_salt=s)) for s in ("\ud800", "\ud801", "?")}) == 3


# -- options


@pytest.mark.parametrize(
    ("params", "said"),
    [
        ({"lock_ttl": 1}, "lock_ttl"),
        ({"lock_ttl_s": 0}, "lock_ttl_s"),
        ({"namespace": "a/b"}, "namespace"),
        ("x", "p2pkv"),
    ],
)
def test_an_invalid_option_is_named_in_the_error(params: Any, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        read(params)


# -- locks


def test_a_key_is_free_after_as_many_unlocks_as_locks() -> None:
    locks = Locks(100)
    locks.lock([b"a", b"b"], 0)
    locks.lock([b"a"], 1)
    assert locks.unlock([b"a", b"b"], 2) == [b"b"]
    assert locks.unlock([b"a", b"b"], 3) == [b"a"]
    assert len(locks) == 0


def test_a_key_on_disk_is_unpinned_only_if_another_lookup_has_pinned_it() -> None:
    locks, keys = Locks(100), [b"before", b"after", b"never"]
    locks.lock([b"before"], 0)
    locks.lock(keys, 1, on_disk=keys)
    locks.lock([b"after"], 2)
    assert [locks.any_on_disk([key, b"unknown"]) for key in keys] == [False, False, True]
    assert locks.unlock(keys, 3) == []
    assert locks.unlock(keys, 4) == [b"before", b"after"]
    assert len(locks) == 0


def test_unlocking_a_key_that_was_never_locked_unpins_nothing() -> None:
    assert Locks(100).unlock([b"a"], 0) == []


def test_unreleased_locks_expire_after_their_ttl() -> None:
    locks = Locks(100)
    locks.lock([b"a"], 0)
    locks.lock([b"b"], 50)
    locks.lock([b"c"], 100)
    assert (len(locks), locks.reaped_total) == (2, 1)
    assert locks.unlock([b"a", b"b"], 101) == [b"b"]


def test_a_lock_that_is_taken_again_is_prolonged() -> None:
    locks = Locks(100)
    locks.lock([b"a"], 0)
    locks.lock([b"b"], 10)
    locks.lock([b"a"], 90)
    assert locks.unlock([b"b"], 150) == []
    assert locks.unlock([b"a"], 150) == []
    assert locks.unlock([b"a"], 150) == [b"a"]


def test_the_oldest_lock_is_dropped_at_the_key_limit() -> None:
    locks = Locks(100, keys_max=2)
    locks.lock([b"a", b"b", b"c"], 0)
    assert (len(locks), locks.reaped_total) == (2, 1)
    assert locks.unlock([b"a", b"b", b"c"], 1) == [b"b", b"c"]


# -- tasks


class Notifier:
    """An event descriptor, as LMCache's."""

    def __init__(self) -> None:
        self._fd = os.eventfd(0, os.EFD_NONBLOCK)

    def fileno(self) -> int:
        return self._fd

    def notify(self) -> None:
        os.eventfd_write(self._fd, 1)

    def consume(self) -> int:
        try:
            return os.eventfd_read(self._fd)
        except BlockingIOError:
            return 0

    def close(self) -> None:
        os.close(self._fd)


def test_a_finished_task_signals_the_eventfd_and_its_result_is_popped_once() -> None:
    notifier = Notifier()
    tasks: Tasks[str] = Tasks(notifier, itertools.count(1))
    first, second = tasks.begin(), tasks.begin()
    assert (tasks.pop(first), notifier.consume()) == (None, 0)
    tasks.finish(first, "a")
    tasks.finish(second, "b")
    assert notifier.consume() == 2
    assert (tasks.pop(second), tasks.pop(second)) == ("b", None)
    assert (tasks.pop_all(), tasks.pop_all()) == ({first: "a"}, {})
    tasks.close()


def test_a_result_that_arrives_after_close_is_discarded() -> None:
    tasks: Tasks[str] = Tasks(Notifier(), itertools.count(1))
    task = tasks.begin()
    tasks.close()
    tasks.close()
    tasks.finish(task, "late")
    assert tasks.pop(task) is None
