"""Reading ``kv_hints``, and the limits on what they pin."""

from __future__ import annotations

import math
import random
from types import SimpleNamespace
from typing import Any

import pytest
from envelopes import action, envelope, fetch, release, retain
from vllmside import BLOCK, FINGERPRINT, FULL, Store, blocks_in, chain

from p2pkv.adapters.blocks import hinted
from p2pkv.adapters.blocks.layer_groups import LayerGroup, LayerGroups, LayerKind
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.hints import hints
from p2pkv.adapters.hints.hints import PendingRetains, PinLeases, parse
from p2pkv.clock import SECOND_NS

SIZE = 10
KEYS = [bytes([i]) for i in range(20)]


def test_retain_release_and_fetch_actions_are_parsed_in_order() -> None:
    given = parse(
        envelope(
            retain("default"),
            retain("longest", 9),
            retain("longest", 2.5),
            retain("undone"),
            release("undone"),
            release("anew"),
            action("cpu.retain", "1.7", lease_id="anew"),
            fetch([0, 2**64 - 1]),
        )
    )
    assert given.retains == {"default": 300, "longest": 9, "anew": 300}
    assert (given.releases, given.fetches) == (["undone", "anew"], {0, 2**64 - 1})
    assert given.ignored == []


GOOD = retain("good")
BAD_ACTIONS = [
    None,
    {},
    GOOD,
    action("gpu.retain", lease_id="a"),
    action("cpu.keep", lease_id="a"),
    action("cpu.retain", "2.0", lease_id="a"),
    action("cpu.retain", 1, lease_id="a"),
    action("cpu.retain", "1." + "0" * 999, lease_id="a"),
    action("cpu.release"),
    SimpleNamespace(**vars(retain("a")) | {"payload": []}),
    *(retain(name) for name in ("", "a" * 257, 7, ["a"])),
    *(retain("a", ttl) for ttl in (0, -1, True, "5", [], math.inf, math.nan)),
    *(fetch(hashes) for hashes in ([], None, [-1], [2**64], [True], [1.0], [[]], [1] * 65537)),
    fetch([1], mode="move"),
    fetch([1], no_retain=True),
    action("kv.fetch", "1.1", block_hashes=[1]),
]


@pytest.mark.parametrize("bad", BAD_ACTIONS)
def test_a_bad_action_is_ignored_and_the_others_count(bad: Any) -> None:
    given = parse(envelope(GOOD, bad))
    assert (given.retains, given.releases, given.fetches) == ({"good": 300}, [], set())
    assert len(given.ignored) == 1


@pytest.mark.parametrize(
    "bad",
    [
        7,
        {},
        envelope(GOOD, protocol_version="0.2"),
        envelope(actions="text"),
        envelope(*(retain(str(i)) for i in range(65))),
    ],
)
def test_a_bad_envelope_is_ignored(bad: Any) -> None:
    given = parse(bad)
    assert (given.retains, len(given.ignored)) == ({}, 1)


def test_a_release_cancels_the_retains_of_running_requests_but_not_of_its_envelope() -> None:
    pending, restart = PendingRetains(), envelope(release("a"), retain("a", 5))
    pending.arrived("earlier", parse(envelope(retain("a", 1), retain("b", 2))))
    pending.arrived("sample 1", parse(restart))
    pending.arrived("sample 2", parse(restart))
    assert pending.finished("earlier") == {"b": 2}
    assert pending.finished("sample 1") == pending.finished("sample 2") == {"a": 5}
    assert pending.finished("sample 1") == {}


def test_a_turn_retains_the_windows_at_the_ends_of_prompt_and_output() -> None:
    window = LayerGroup(1, LayerKind.LOCAL, BLOCK, lambda tokens: max(0, tokens - BLOCK))
    layers, hashes = LayerGroups([FULL, window], BLOCK), chain(9)
    keys = SequenceKeys(FINGERPRINT, layers, [[0], [0]], 64)
    ends = hinted.ends_of_turn(layers, prompt=3 * BLOCK + 1, saved=8 * BLOCK + 1, last_state=0)
    windows = keys.of(window, hashes)
    wanted = [*keys.of(FULL, hashes, 0, 8), windows[2], windows[7]]
    assert sorted(hinted.keys_of_hits(blocks_in(Store(), keys), layers, hashes, ends)) == sorted(
        wanted
    )


def test_a_fetch_reaches_to_the_last_block_that_it_names() -> None:
    hashes = chain(9)
    named = {int.from_bytes(hashes[i], "big") % 2**64 for i in (1, 4)}
    assert (hinted.named_hashes(hashes, named), hinted.named_hashes(hashes, {7})) == (5, 0)


class Node:
    """Keeps one client's pins as a node does. With ``chance`` it loses calls and answers."""

    def __init__(self, leases: PinLeases, chance: random.Random | None = None) -> None:
        self.leases, self.stored, self._chance = leases, set(KEYS), chance
        self._ends: dict[bytes, int] = {}

    def _works(self) -> bool:
        return self._chance is None or self._chance.random() < 0.8

    def pinned_at(self, now_s: float) -> set[bytes]:
        leases, now = self.leases, round(now_s * SECOND_NS)
        while (at := leases.next_at) is not None and at <= now:
            keys, arrived = leases.to_unpin(now), self._works()
            self._ends.update(dict.fromkeys(keys if arrived else (), 0))
            leases.unpinned(keys, [arrived and self._works()] * len(keys))
            if due := leases.to_pin(now):
                lease, keys = due
                sizes = dict.fromkeys(self.stored.intersection(leases.unsized(keys)), SIZE)
                (keys, _), arrived = leases.admit(lease, keys, sizes), self._works()
                for key in keys if arrived else ():
                    self._ends[key] = max(lease.ends_at, self._ends.get(key, 0))
                leases.pinned(lease, dict.fromkeys(keys, (arrived and self._works()) or None), now)
        return {key for key, end in self._ends.items() if end > now}


def test_a_lease_grows_and_is_prolonged_up_to_the_limit_but_never_shortened() -> None:
    node = Node(PinLeases(1000, ttl_max_s=60))
    node.leases.retain("a", KEYS[:2], 10**400, 0)
    node.leases.retain("a", KEYS[2:4], 1, 0)
    assert node.pinned_at(0) == node.pinned_at(59) == set(KEYS[:4])
    node.leases.retain("a", [], 10, 59 * SECOND_NS)
    assert node.pinned_at(59) == node.pinned_at(68) == set(KEYS[:4])
    assert node.pinned_at(69) == set()
    assert (node.leases.pinned_bytes, node.leases.next_at) == (0, None)


def test_a_shared_key_is_pinned_until_its_last_lease_ends() -> None:
    node = Node(PinLeases(1000, 60))
    node.leases.retain("long", KEYS[:4], 50, 0)
    node.leases.retain("short", KEYS[:2], 5, 0)
    assert node.pinned_at(0) == set(KEYS[:4])
    node.leases.release("long")
    assert node.pinned_at(1) == set(KEYS[:2])
    assert node.pinned_at(5) == set()


def test_a_key_is_pinned_once_it_is_stored_and_given_up_if_it_never_is() -> None:
    node = Node(PinLeases(1000, 3600))
    node.stored = set()
    node.leases.retain("a", KEYS[:2], 3600, 0)
    assert node.pinned_at(0) == set()
    node.stored = {KEYS[0]}
    assert all(node.pinned_at(now) == {KEYS[0]} for now in range(1, 200))
    assert node.leases.next_at == 3600 * SECOND_NS


def test_leases_and_their_keys_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hints, "LEASES_MAX", 2)
    monkeypatch.setattr(hints, "KEYS_MAX", 5)
    node = Node(PinLeases(1000, 60))
    asked = [("a", KEYS[:1]), ("b", KEYS[1:2]), ("c", KEYS[9:10]), ("a", KEYS[2:9])]
    assert [node.leases.retain(name, keys, 9, 0) for name, keys in asked] == [0, 0, 1, 4]
    assert node.pinned_at(0) == set(KEYS[:5])


@pytest.mark.parametrize("seed", range(20))
def test_pinned_bytes_stay_within_the_limit_despite_lost_requests_and_responses(seed: int) -> None:
    chance = random.Random(seed)
    node, most = Node(PinLeases(8 * SIZE, 30), chance), 0
    for now in range(200):
        name = chance.choice("abcd")
        if chance.random() < 0.4:
            node.leases.release(name)
        else:
            node.leases.retain(name, chance.sample(KEYS, 3), chance.randint(1, 60), now * SECOND_NS)
        pinned = len(node.pinned_at(now)) * SIZE
        assert pinned <= node.leases.pinned_bytes <= 8 * SIZE
        most = max(most, pinned)
    assert most == 8 * SIZE
    assert node.pinned_at(230) == set()
    assert (node.leases.pinned_bytes, node.leases.next_at) == (0, None)
