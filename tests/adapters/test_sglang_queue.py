"""When the requests of SGLang's queue are looked up, and what is said of its options."""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest
from seeds import new_seed

from p2pkv.adapters.sglang import linker_advice
from p2pkv.adapters.sglang.host_pool import HostPoolSizes, warning
from p2pkv.adapters.sglang.lookahead import look_up_by_priority, look_up_first

ROOM = 1000


@dataclass(eq=False)
class Request:
    lacking: int
    own: int = 0
    """The engine has so many of its tokens."""
    urgency: int = 0
    is_looked_up: bool = False
    matches: int = 0
    found: int | None = None
    """The result of its lookup, or None while that is in flight."""

    @property
    def reserved(self):
        return self.lacking if self.found is None else self.found

    def match_once(self):
        if not self.matches:
            self.matches, self.lacking = 1, self.lacking - self.own

    def look_up(self):
        assert not self.is_looked_up
        self.match_once()
        self.is_looked_up = True


def looked_up(queue):
    look_up_first(queue, ROOM)
    return [request.is_looked_up for request in queue]


def test_requests_are_looked_up_in_queue_order_up_to_the_token_budget():
    queue = [Request(400), Request(600), Request(1), Request(1)]
    assert looked_up(queue) == [True, True, False, False]
    assert looked_up(queue[1:]) == [True, True, True]


def test_a_short_request_does_not_overtake_a_long_one_that_waits_for_budget():
    assert looked_up([Request(400), Request(700), Request(100)]) == [True, False, False]


def test_only_uncached_tokens_use_the_budget_and_few_requests_are_prefix_matched():
    queue = [Request(5000, own=4700) for _ in range(100)]
    assert looked_up(queue).count(True) == 3
    assert sum(request.matches for request in queue) == 4


def test_a_request_longer_than_the_budget_is_looked_up_at_the_head_of_the_queue():
    queue = [Request(10), Request(5000), Request(10)]
    assert looked_up(queue) == [True, False, False]
    assert looked_up(queue[1:]) == [True, False]


def test_only_the_new_head_of_a_reordered_queue_may_exceed_the_budget():
    queue = [Request(500), Request(500)]
    looked_up(queue)
    assert looked_up([Request(300), Request(300), *queue]) == [True, False, True, True]


@pytest.mark.parametrize(("found", "passing"), [(0, 3), (500, 2), (ROOM, 1), (None, 1)])
def test_overtaking_requests_get_the_budget_that_a_long_prompts_hit_does_not_need(found, passing):
    long = Request(5000, is_looked_up=True, found=found)
    assert looked_up([Request(300), Request(300), Request(300), long])[:3].count(True) == passing


def test_requests_behind_a_miss_are_still_looked_up_only_when_their_turn_is_near():
    assert looked_up([Request(900, is_looked_up=True, found=0), Request(300)]) == [True, False]


def test_high_priority_requests_do_not_wait_for_budget_held_by_a_long_request():
    queue = [Request(5000), Request(10)]
    look_up_by_priority(queue, ROOM)
    queue += [Request(600, urgency=1), Request(300, urgency=1), Request(300, urgency=1)]
    look_up_by_priority(queue, ROOM)
    assert [request.is_looked_up for request in queue] == [True, False, True, True, False]


@pytest.mark.parametrize("policy", ["arrival", "random", "newest", "shortest"])
def test_any_queue_order_makes_progress_and_uses_at_most_twice_the_budget(policy):
    chance, queue, served, sizes = random.Random(new_seed()), [], 0, (1, 50, 400, 999, 3000)
    for step in range(3000):
        if step < 600:
            queue.append(Request(chance.choice(sizes)))
        if policy == "random":
            chance.shuffle(queue)
        elif policy == "newest":
            queue.insert(0, queue.pop()) if queue else None
        elif policy == "shortest":
            queue.sort(key=lambda request: request.lacking)
        looked_up(queue)
        ready = [request for request in queue if request.is_looked_up]
        assert bool(ready) == bool(queue)
        assert sum(min(request.lacking, ROOM) for request in ready) <= 2 * ROOM
        if ready and step % 3 == 0:
            queue.remove(ready[0])
            served += 1
    assert served == 600


def pool(ratio, **changes):
    size = int(ratio * 400_000)
    usual = HostPoolSizes(
        size, size * 9 // 10, 400_000, context=131_072, chunk=8192, is_buffer=True
    )
    return usual._replace(**changes)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (pool(2.0, is_buffer=False), "--hicache-host-memory-mode buffer_only --hicache-ratio 0.25"),
        (pool(2.0, is_buffer=False, has_attention_dp=True, context=1 << 20), "-ratio 1.12, and"),
        (pool(2.0, is_buffer=False, has_attention_dp=True), "buffer_only --hicache-ratio 0.37"),
        (pool(1.2), "--hicache-ratio 0.37, and give"),
        (pool(1.2, context=8192), "--hicache-ratio 0.25, and give"),
        (pool(0.25, chunk=400_000), "only if they all fit. Start it with --hicache-ratio 0.33"),
    ],
)
def test_a_misconfigured_host_pool_gets_a_warning_with_the_fix(given, said):
    assert said in warning(given)


@pytest.mark.parametrize("given", [pool(0.25), pool(0.37), pool(1.2, context=1 << 20)])
def test_a_well_sized_host_pool_gets_no_warning(given):
    assert warning(given) == ""


SINCE_1_0 = {"parallel.pp_size": 1, "memory.unified_cache_external_linker_config": None}


@pytest.mark.parametrize(
    ("arguments", "applies"),
    [
        (SINCE_1_0, True),
        ({"parallel.pp_size": 1}, False),
        (SINCE_1_0 | {"parallel.pp_size": 2}, False),
        (SINCE_1_0 | {"memory.enable_unified_memory": True}, False),
        (SINCE_1_0 | {"exec.features.enable_prefill_weight_versions": True}, False),
    ],
)
def test_the_linker_is_advised_only_where_it_can_run(arguments, applies):
    assert linker_advice.applies(arguments) is applies
