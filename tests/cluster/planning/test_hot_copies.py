"""The rules for further copies of hot keys."""

from collections import Counter
from random import Random

import pytest
from simulators.load.world import SPEED, LoadWorld

from p2pkv.calls.operations.hot_keys import choose
from p2pkv.cluster.planning.hot_copies import COOLING, HeavyHitters, HotBlock, HotCopies, KnownPeers


def test_the_sketch_is_bounded_and_finds_the_most_frequent_key():
    sketch, chance = HeavyHitters(32), Random(0)
    for hot in (HotBlock(b"first", 1), HotBlock(b"then", 1)):
        for _ in range(20):
            sketch.add(
                [hot] * 100 + [None] * 100 + [HotBlock(chance.randbytes(8), 1) for _ in range(300)]
            )
            assert len(sketch) <= 32
        assert list(sketch.parts()) == [hot]
        assert 0.2 - 1 / 32 <= sketch.parts()[hot] <= 0.2


def test_readers_prefer_a_local_copy_and_otherwise_choose_by_weight():
    fractions, chance = [("a", 0.75), ("b", 0.25)], Random(0)
    assert {choose(fractions, {"b"}, chance) for _ in range(20)} == {"b"}
    assert 700 < Counter(choose(fractions, {"c"}, chance) for _ in range(1000))["a"] < 800


@pytest.mark.parametrize("blocks", [1, 16, 200])
def test_hot_copies_spread_an_overloading_prompt_and_are_dropped_when_it_cools(blocks):
    world = LoadWorld(8, 64, seed=0)
    world.keys = {0: {b"%d" % i: 4 * SPEED / blocks for i in range(blocks)}}
    world.reads[0] = 4 * SPEED
    world.run(20)
    assert max(node.demand for node in world.nodes.values()) < SPEED
    world.run(60)
    made = world.hot_copies
    world.run(60)
    assert world.hot_copies <= 1.1 * made
    world.keys[0], world.reads[0] = dict.fromkeys(world.keys[0], 0), 0
    world.run(COOLING + 1)
    assert not any(node.hot.keys for node in world.nodes.values())


def after_a_while(loads, reads=100):
    hot, peers = HotCopies("me", Random(0)), KnownPeers(loads, sum(loads.values()) / 2, ["other"])
    for _ in range(10):
        hot.adjust({b"k": reads}, 1000, peers)
        hot.discover(loads["me"], reads, [HotBlock(b"k", 10)] * 50, peers)
    return hot


@pytest.mark.parametrize(("me", "other", "reads"), [(0.3, 0, 100), (0.9, 0.9, 100), (1, 0, 1)])
def test_no_copy_is_made_that_would_not_help(me, other, reads):
    assert not after_a_while({"me": me, "other": other}, reads).keys


def test_a_holder_that_is_gone_is_forgotten():
    hot = after_a_while({"me": 1, "other": 0})
    assert hot.keys[b"k"].fractions["other"] > 0.9
    hot.adjust({b"k": 100}, 1000, KnownPeers({"me": 1}, 1, []))
    assert not hot.keys
