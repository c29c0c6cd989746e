"""The states of exclusive caching, driven by a model of an engine's cache and a store."""

from __future__ import annotations

import random
from itertools import count, cycle, groupby, islice
from types import SimpleNamespace

import pytest

from p2pkv.adapters.exclusive import reuse_distances
from p2pkv.adapters.exclusive.policy import Hit, Policy, State, StoreState, is_slow
from p2pkv.adapters.exclusive.reporting import REASONS, StateReporter
from p2pkv.adapters.exclusive.reuse_distances import CacheMode, History

BLOCK, BLOCKS, CACHE = 16, 8, 16
"""A prompt has 8 blocks, and the engine's cache holds 16 prompts."""
PROMPT = BLOCK * BLOCKS


def names(prompt, blocks=BLOCKS):
    return [f"{prompt}/{block}".encode() for block in range(blocks)]


class Host:
    """Both caches are LRU. The store keeps a prompt longer if it was used in exclusive mode."""

    def __init__(self, store=CACHE):
        self.policy, self.store = Policy(CACHE * PROMPT, BLOCK), store
        self.policy.store = StoreState.FULL
        self.policy.capacity = lambda: store / CACHE
        self.capacity_for, self.states, self.new = {}, [], count(10**6)

    def ask(self, prompts):
        """Returns the fraction of them that hit."""
        hits = []
        for prompt in prompts:
            recent = list(self.capacity_for)[::-1]
            age = recent.index(prompt) if prompt in recent else float("inf")
            hits.append(age < self.capacity_for.pop(prompt, 0))
            self.run(prompt, Hit(PROMPT * (age < CACHE), PROMPT * hits[-1]))
        return sum(hits) / len(hits)

    def run(self, prompt, hit, blocks=BLOCKS):
        self.policy.admitted(names(prompt, blocks), hit)
        self.policy.finished(names(prompt, blocks), PROMPT)
        both = CACHE + self.store
        self.capacity_for[prompt] = both if self.policy.is_exclusive else max(CACHE, self.store)
        self.states.append(self.policy.state)

    def arrive_from_another_engine(self):
        self.run(next(self.new), Hit(0, 0, foreign=BLOCK))

    @property
    def changes(self):
        return [state for state, _ in groupby(self.states)]


class SharedNode(Host):
    """Models write-backs and the node's evictions, so that a change of mode has its real cost.

    Other clients leave room for ``store`` of the node's 44 prompts.
    """

    def __init__(self, store):
        super().__init__(44)
        self.store, self.gpu, self.is_redundant = store, {}, {}

    def ask(self, prompts):
        hits = []
        for prompt in prompts:
            is_own = prompt in self.gpu
            hits.append(is_own or prompt in self.is_redundant)
            self.run(prompt, Hit(PROMPT * is_own, PROMPT * hits[-1]))
            self.gpu.pop(prompt, None)
            self.gpu[prompt] = is_exclusive = self.policy.is_exclusive
            self.save(prompt, is_exclusive)
            if len(self.gpu) > CACHE:
                oldest = next(iter(self.gpu))
                if self.gpu.pop(oldest) or is_exclusive:
                    self.save(oldest, False)
        return sum(hits) / len(hits)

    def save(self, prompt, is_redundant):
        stored = self.is_redundant
        stored.pop(prompt, None)
        stored[prompt] = is_redundant
        while len(stored) > self.store:
            del stored[max(stored, key=stored.get)]


def rounds(prompts, times):
    return list(range(prompts)) * times


@pytest.fixture
def host():
    """A host that has just turned exclusive caching on."""
    host = Host()
    assert host.ask(rounds(24, 2)) < 0.1
    assert host.changes == [State.NO_MISSES, State.EXCLUSIVE]
    host.states.clear()
    return host


def test_exclusive_caching_stays_on_after_it_has_removed_the_capacity_misses(host):
    host.ask(rounds(24, 1))
    assert host.ask(rounds(24, 50)) == 1
    assert host.changes == [State.EXCLUSIVE]


@pytest.mark.parametrize("store", [8, 16, 32])
@pytest.mark.parametrize("load", [0.9, 1.2, 3])
def test_random_traffic_does_not_make_the_policy_oscillate(store, load):
    host = Host(store)
    host.ask(random.Random(0).choices(range(int(load * (CACHE + store))), k=2000))
    assert host.changes == [State.NO_MISSES, State.EXCLUSIVE]


@pytest.mark.parametrize("prompts", [10, 22], ids=["within_the_gpu", "within_the_store"])
def test_exclusive_caching_turns_off_when_the_load_drops_and_on_when_it_returns(prompts):
    host = Host(store=24)
    host.ask(rounds(32, 4))
    host.ask(islice(cycle(range(prompts)), 200))
    assert host.policy.state is State.NO_MISSES
    host.ask(rounds(32, 2))
    assert host.changes == [State.NO_MISSES, State.EXCLUSIVE] * 2


@pytest.mark.parametrize("memory", [2.75, 0.5], ids=["in_memory", "on_disk"])
def test_exclusive_caching_ends_within_ten_cache_turnovers_after_another_clients_burst(memory):
    host = SharedNode(44)
    host.policy.capacity = lambda: memory
    for _ in range(3):
        host.ask(rounds(20, 5))
        host.is_redundant.clear()
        host.ask(range(20))
        assert host.policy.is_exclusive
        host.ask(rounds(20, 10 * CACHE // 20))
        assert host.policy.state is State.NO_MISSES
    assert host.ask(rounds(20, 20)) == 1
    assert host.changes == [State.NO_MISSES, *[State.EXCLUSIVE, State.NO_MISSES] * 3]


def steady_shortage(store, prompts, order, caches):
    """Returns the hit rate that trials cost, and the host."""
    asked = list(islice(cycle(range(prompts)), caches * CACHE))
    if order == "random":
        random.Random(0).shuffle(asked)
    host, without_trials = SharedNode(store), SharedNode(store)
    without_trials.policy._horizon_age = -float("inf")
    return without_trials.ask(asked) - host.ask(asked), host


@pytest.mark.parametrize("order", ["cyclic", "random"])
@pytest.mark.parametrize(("store", "prompts"), [(8, 22), (16, 24), (24, 38)])
def test_inclusive_trials_cost_under_one_point_of_hit_rate_in_a_steady_memory_shortage(
    store, prompts, order
):
    loss, host = steady_shortage(store, prompts, order, caches=300)
    assert host.changes.count(State.EXCLUSIVE) > 1
    assert loss < 0.01


def test_exclusive_caching_turns_off_when_a_long_memory_shortage_ends():
    _, host = steady_shortage(16, 24, "random", caches=30)
    assert host.changes == [State.NO_MISSES, State.EXCLUSIVE] * 2
    host.store = 44
    host.ask(rounds(24, 100))
    assert host.policy.state is State.NO_MISSES


def test_a_full_store_stays_inclusive_while_all_repeated_prompts_hit():
    host = Host(store=32)
    host.ask(range(100, 200))
    host.ask(rounds(30, 10))
    assert host.changes == [State.NO_MISSES]


def test_unavoidable_misses_do_not_enable_exclusive_caching():
    host = Host()
    assert host.ask(rounds(5 * CACHE, 4)) == 0
    assert host.changes == [State.NO_MISSES]


def test_misses_of_recent_prompts_and_failed_lookups_do_not_enable_exclusive_caching():
    host = Host()
    for prompt in rounds(4, 10):
        host.run(prompt, Hit(0, 0))
    for prompt in rounds(24, 4):
        host.run(prompt, None)
    assert host.changes == [State.NO_MISSES]


def test_misses_do_not_enable_exclusive_caching_until_the_store_is_full():
    host = Host()
    host.policy.store = StoreState.NOT_FULL
    host.ask(rounds(24, 4))
    assert host.changes == [State.NO_MISSES]


def test_moved_conversations_turn_exclusive_caching_off_once_they_outweigh_the_gain(host):
    for _ in range(10):
        host.ask(range(24))
        host.arrive_from_another_engine()
    assert host.changes == [State.EXCLUSIVE]
    for _ in range(CACHE):
        host.arrive_from_another_engine()
        for _ in range(20):  # Many short requests that stay do not outvote the moved tokens.
            host.run("template", Hit(BLOCK, BLOCK), blocks=1)
    assert host.policy.state is State.NO_GAIN
    host.ask(rounds(24, 3))
    assert host.changes == [State.EXCLUSIVE, State.NO_GAIN, State.EXCLUSIVE]


def test_blocks_lost_without_a_write_back_turn_exclusive_caching_off(host):
    for _ in range(CACHE + 1):
        host.run(23, Hit(0, 0))
    assert host.changes == [State.EXCLUSIVE, State.NO_GAIN]


def test_a_backoff_doubles_while_write_backs_fail_and_starts_over_after_a_recovery(host):
    prompts = cycle(range(24))

    def backoff():
        host.states.clear()
        host.policy.write_back_failed()
        while host.policy.state is State.BACKOFF:
            host.policy.write_back_failed()
            host.ask([next(prompts)])
        assert host.changes == [State.BACKOFF, State.EXCLUSIVE]
        return len(host.states) / CACHE

    assert [backoff() for _ in range(3)] == [2, 4, 8]
    host.ask(islice(prompts, 8 * CACHE))
    assert backoff() == 2


def test_a_write_back_is_slow_relative_to_the_prefill_that_it_saves():
    assert is_slow(4, prefill_s=4)
    assert not is_slow(4, prefill_s=40)
    assert not is_slow(0.5, prefill_s=0.01)


@pytest.mark.parametrize(
    ("store", "state"),
    [(StoreState.LARGE, State.LARGE_STORE), (StoreState.UNAVAILABLE, State.NO_NODE)],
)
def test_a_large_or_unavailable_store_suspends_exclusive_caching(host, store, state):
    host.policy.store = store
    assert host.policy.state is state
    host.policy.store = StoreState.FULL
    assert host.policy.is_exclusive


def test_a_reset_clears_the_miss_history_and_turns_exclusive_caching_off(host):
    host.policy.reset()
    host.capacity_for.clear()
    assert host.ask(range(24)) == 0
    assert host.changes == [State.NO_MISSES]


def test_a_disabled_policy_ignores_misses():
    host = Host()
    host.policy.disabled_by = "an option"
    host.ask(rounds(24, 4))
    assert host.changes == [State.DISABLED]


def test_a_prefix_is_shared_while_another_conversation_that_continues_it_is_cached(host):
    def shared_blocks(prompt):
        host.policy.admitted(prompt, None)
        return host.policy.shared_tokens(prompt) // BLOCK

    system = names("system", 3)
    assert shared_blocks(system + names("a", 4)) == 0
    assert shared_blocks(system + names("a", 8)) == 0
    assert shared_blocks(system + names("b")) == 3
    assert shared_blocks(system + names("a", 9)) == 3
    host.ask(range(100, 100 + 3 * CACHE))
    assert shared_blocks(system + names("a", 10)) == 0


def test_each_change_is_logged_once_with_its_reason(host):
    lines = []
    log = SimpleNamespace(info=lambda text, *values: lines.append(text % values))
    facts = {}
    reporter = StateReporter(log, SimpleNamespace(describe=facts.update), None)
    for _ in range(3):
        reporter.log_change(host.policy)
        host.policy.write_back_failed()
    assert facts == {"caching": "inclusive"}
    assert lines == [
        f"exclusive caching is on (exclusive): {REASONS[State.EXCLUSIVE]}",
        "exclusive caching is off (backoff): write-backs are slow or fail",
    ]


def test_the_history_of_a_large_cache_is_bounded_and_accurate():
    seen = History(cache_tokens=20_000, block_tokens=1)
    for prompt in range(100):
        seen.use(seen.sample(names(prompt, 1000)), 1000, CacheMode.INCLUSIVE)
    assert len(seen._last_use) < 2 * reuse_distances.REACH * reuse_distances.SAMPLES_PER_CACHE
    assert not list(seen.reuses(seen.sample(names(0, 1000))))
    *_, last = seen.reuses(seen.sample(names(70, 1000)))
    assert last.distance == pytest.approx(30_000, rel=0.1)


def test_the_history_skips_a_prefix_that_other_requests_hold():
    known = History(CACHE * PROMPT, BLOCK)
    assert known.sample(names(0), 5) == known.sample(names(0))[4:]
    assert known.sample(names(0), 100) == known.sample(names(0))[-1:]


def test_a_prefix_that_was_always_in_use_is_known_as_shared_when_a_request_runs_alone():
    policy = Host().policy
    prompts = [names("system", 4) + names(number, 4) for number in range(10 * CACHE)]
    for prompt in prompts[:-1]:
        policy.admitted(prompt, None, in_use=4)
        assert policy.shared_tokens(prompt, in_use=4) == 4 * BLOCK
        policy.finished(prompt, PROMPT, in_use=4)
    policy.admitted(prompts[-1], None)
    assert policy.shared_tokens(prompts[-1]) == 4 * BLOCK


class RoundRobin(Host):
    """Each conversation comes from another engine, which has used it one round ago."""

    def __init__(self):
        super().__init__()
        self.now = count(1)

    def rounds(self, times, *, can_recall=True, fails=False):
        for _ in range(24 * times):
            prompt, now = next(self.new), next(self.now)
            found = PROMPT * (self.policy.is_exclusive and can_recall and not fails)
            hit = Hit(0, found, PROMPT, max(1, now - 24) * can_recall, recall_failed=fails)
            self.policy.admitted(names(prompt), hit, 0, now)
            self.policy.finished(names(prompt), PROMPT)
            self.states.append(self.policy.state)


@pytest.mark.parametrize("can_recall", [True, False])
def test_moved_conversations_turn_exclusive_caching_on_only_if_they_can_be_recalled(can_recall):
    host = RoundRobin()
    host.rounds(50, can_recall=can_recall)
    assert host.changes == [State.NO_MISSES, *[State.EXCLUSIVE] * can_recall]


def test_failed_recalls_end_exclusive_caching_until_they_stop():
    host = RoundRobin()
    host.rounds(5)
    host.rounds(5, fails=True)
    assert not host.policy.is_exclusive
    host.rounds(5)
    assert host.policy.is_exclusive


def test_a_holder_that_fails_recalls_ends_exclusive_caching_until_it_gains_again():
    host = RoundRobin()
    host.rounds(5)
    host.policy.recalls_failed(PROMPT)
    assert host.policy.is_exclusive
    host.policy.recalls_failed(100 * PROMPT)
    assert host.policy.state is State.NO_GAIN
    host.rounds(5)
    assert host.policy.is_exclusive
