"""The parts of ``benchmarks/engines.py`` that need no engine: prompts, rounds, rows, arguments."""

import random
import sys
from contextlib import ExitStack
from itertools import pairwise
from operator import attrgetter
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "benchmarks"))

import engines
from lib.contest import arms, first_token, report, rounds, running, tight_memory, workloads
from lib.contest.conversations import BLOCK_TOKENS, Conversations
from lib.contest.models import OWN_CACHE_TOKENS, Model
from lib.contest.report import Answer, Exchange
from lib.contest.running import Contest

import p2pkv


def tokenize(messages):
    """Makes a token of every three characters, and of a message's last ones."""
    texts = [message["content"] for message in messages]
    return [hash(text[at : at + 3]) for text in texts for at in range(0, len(text), 3)]


def steps_of(*names):
    talks = Conversations(0, tokenize)
    return [list(rounds.ROUNDS[name].steps(talks, rounds.QUICK)) for name in names]


def requests_of(steps):
    return [request for step in steps for request in step.requests]


def test_the_ttft_overhead_of_a_hit_is_compared_with_an_earlier_commit():
    times = {"none": [1] * 8, "p2pkv": [2] * 6 + [4] * 2, report.EARLIER: [5] * 8}
    answers = {arm: [Answer("a", s, s) for s in each] for arm, each in times.items()}
    rows = [
        report.row(arm, "large_hit", own, 0, answers["none"]) | {"memcpy_s": 1, "sockets_s": 1}
        for arm, own in answers.items()
    ]
    assert "takes 0.25 of the time of p2pkv-before (0.25 to 0.75 in 4 parts" in report.table(rows)
    assert "of the time of" not in report.table(rows[:2])


def test_first_turns_share_nothing_and_later_ones_reuse_the_blocks_of_the_turn_before():
    first, second, third = map(requests_of, steps_of("nothing_to_reuse", "healthy", "healthy"))
    assert {request.reusable_tokens for request in first} == {0}
    assert min(len(request.prompt) for request in first) >= 2000
    assert sum(len(request.prompt) for request in first) > 4 * OWN_CACHE_TOKENS
    for before, after in zip(first + second, second + third, strict=True):
        assert after.prompt[: len(before.prompt)] == before.prompt
        assert after.reusable_tokens == len(before.prompt) // BLOCK_TOKENS * BLOCK_TOKENS


def test_a_round_that_runs_alone_fills_the_store_without_measuring_that():
    ((fill, *measured),) = steps_of("healthy")
    assert (fill.engine, fill.measured) == (rounds.FILLER, False)
    assert {(step.engine, step.measured) for step in measured} == {(rounds.READER, True)}
    assert all(request.reusable_tokens for request in requests_of(measured))


def test_large_hits_have_engines_of_their_own_and_never_repeat_the_last_prompt():
    assert rounds.sittings(list(rounds.ROUNDS)) == [["nothing_to_reuse", "healthy"], ["large_hit"]]
    prompts = [request.prompt for request in requests_of(*steps_of("large_hit"))]
    assert len(set(prompts)) == rounds.LARGE_PROMPTS
    assert all(one[0] != other[0] for one, other in pairwise(prompts))


def test_a_row_counts_failed_requests_and_differing_outputs_separately():
    plain = [Answer(text, 4.0, 5.0, 100) for text in "abcd"]
    ours = [
        Answer("a", 1.0, 2.0, 100, 80),
        Answer("x", 2.0, 3.0, 100, 80),
        Answer(None),
        Answer("d", 3.0, 5.0, 100, 0),
    ]
    row = report.row("p2pkv", "healthy", ours, 320, plain)
    wanted = {
        "arm": "p2pkv",
        "round": "healthy",
        "found_share": 0.5,
        "ttft_median_s": 2.0,
        "ttft_p99_s": None,
        "ttft_max_s": 3.0,
        "ttft_beyond_s": -2.0,
        "failed": 1,
        "unequal": 1,
        "tokens_per_s": 30.0,
        "ttft_ratio": 0.5,
    }
    assert {name: row[name] for name in wanted} == wanted
    assert "| healthy | p2pkv | 50.0 % | 2,000 |" in report.table([row])
    assert report.row("p2pkv", "healthy", ours, 320, None)["unequal"] is None


def test_a_row_of_an_arm_whose_requests_all_failed_has_no_times():
    row = report.row("lmcache", "healthy", [Answer(None)] * 2, 10, [Answer("a", 1, 1, 1)] * 2)
    assert (row["failed"], row["found_share"], row["ttft_median_s"]) == (2, 0, None)
    assert "2 of 2" in report.table([row])


def test_an_arm_that_cannot_run_has_a_row_with_the_reason(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "mooncake", None)
    contest = Contest(*[Model("none", "float32", 1)] * 2, tokenize, rounds.QUICK, 0, print)
    rows = list(contest.run(["mooncake"], list(rounds.ROUNDS), tmp_path))
    assert [row["round"] for row in rows] == list(rounds.ROUNDS)
    assert rows[0].keys() == report.row("none", "healthy", [], 0, None).keys()
    assert report.table(rows).count("mooncake could not run: mooncake is not installed") == 1


class RememberingEngine:
    """Stands in for vLLM and its store, and finds the blocks of all prompts that it was sent."""

    def __init__(self, model, connection, folder):
        self.prompts = []

    def wait_until_up(self):
        pass

    def close(self):
        pass

    def ask(self, prompt, timeout_s):
        found = 0
        for end in range(BLOCK_TOKENS, len(prompt), BLOCK_TOKENS):
            if any(old[:end] == prompt[:end] for old in self.prompts):
                found = end
        self.prompts.append(prompt)
        return Answer("a", 1.0, 2.0, len(prompt), found)


def test_a_round_hits_the_blocks_that_the_previous_round_saved(tmp_path, monkeypatch):
    monkeypatch.setattr(running, "Engine", RememberingEngine)
    contest = Contest(*[Model("none", "float32", 1)] * 2, tokenize, rounds.QUICK, 0, print)
    rows = contest.run(["offloading"], ["nothing_to_reuse", "healthy"], tmp_path)
    assert [row["found_share"] for row in rows] == [None, 1]


@pytest.mark.processes
def test_p2pkv_competes_with_one_node_on_the_host(tmp_path):
    with ExitStack() as stack:
        options = arms.ARMS["p2pkv"](stack, tmp_path, 48 << 20).connection().options
        with p2pkv.Client(options["etcd_endpoints"], cluster=options["cluster"], timeout=60) as kv:
            assert kv.put("key", b"value") == len(kv.stats()) == 1


def test_arguments_choose_arms_and_rounds_and_refuse_unknown_ones(capsys):
    usual = engines.arguments(["--quick", "--json"])
    assert usual.arms == ["none", "p2pkv", "lmcache", "mooncake"]
    assert usual.rounds == ["nothing_to_reuse", "healthy", "large_hit"]
    assert engines.arguments([]).rounds == list(rounds.ROUNDS)
    chosen = engines.arguments(["--arms=p2pkv,none,p2pkv", "--rounds=healthy"])
    assert (chosen.arms, chosen.rounds) == (["p2pkv", "none"], ["healthy"])
    with pytest.raises(SystemExit):
        engines.arguments(["--arms=redis"])
    assert "'redis' is not one of none, p2pkv" in capsys.readouterr().err


def test_the_long_rounds_run_only_by_name_and_with_arms_of_their_own(capsys):
    for words in ([], ["--quick"]):
        usual = engines.arguments(words)
        assert not {"first_token", "tight_memory"} & set(usual.rounds)
        assert "offloading" not in usual.arms
    named = engines.arguments(["--rounds=tight_memory,first_token"])
    assert {"offloading", "p2pkv", "p2pkv-prompts"} < set(named.tight_arms)
    assert named.first_token_arms == ["none", "p2pkv"]
    assert named.workloads == ["windows", "thinking", "plain"]
    with pytest.raises(SystemExit):
        engines.arguments(["--rounds=tight_memory", "--arms=p2pkv-tcp"])
    assert "p2pkv-tcp takes no part in tight_memory" in capsys.readouterr().err


@pytest.mark.parametrize("name", workloads.WORKLOADS)
def test_a_turn_can_reuse_just_what_a_perfect_cache_would_have(name):
    workload, block = workloads.WORKLOADS[name], workloads.BLOCK_TOKENS
    turns = workloads.turns_of(workload, 6, seed=1)
    histories, computed = {}, set()
    for place, turn in enumerate(turns):
        prompt = histories.get(turn.conversation, ()) + turn.new_tokens
        ends = [end for end in range(block, len(prompt), block) if prompt[:end] in computed]
        assert turn.reusable_tokens == max(ends, default=0)
        answer = tuple((place, n) for n in range(workloads.ANSWER_TOKENS))
        tokens = prompt + answer[:-1]
        computed |= {tokens[:end] for end in range(block, len(tokens) + 1, block)}
        histories[turn.conversation] = prompt + answer[workload.dropped_tokens :]
    assert turns == workloads.turns_of(workload, 6, seed=1)
    assert turns != workloads.turns_of(workload, 6, seed=2)


def test_batches_keep_the_order_of_a_conversation_and_never_hold_two_of_its_turns():
    turns = workloads.turns_of(workloads.WORKLOADS["plain"], workloads.CONVERSATIONS, seed=0)
    batches = list(workloads.batches(turns))
    played = [turn for batch in batches for turn in batch]
    conversation = attrgetter("conversation")
    assert sorted(played, key=conversation) == sorted(turns, key=conversation)
    assert max(map(len, batches)) == workloads.BATCH_MAX
    assert all(len({turn.conversation for turn in batch}) == len(batch) for batch in batches)


def test_conversations_need_the_system_prompt_once_and_one_window_each():
    system, window = workloads.SYSTEM_TOKENS, 5 * workloads.WINDOW_TOKENS
    left = [(0, system + 320), (1, system + 640), (0, 0), (1, 0)]
    turns = [workloads.Turn(conversation, (), 0, tokens) for conversation, tokens in left]
    first, second = 320 + window, 640 + window
    mean = system + window + (first + (first + second) + second) // 4
    assert workloads.needed_bytes(workloads.WORKLOADS["windows"], turns, 10) == 10 * mean


def test_a_row_of_tight_memory_names_its_workload_and_counts_no_more_than_is_reusable():
    exchanges = [Exchange((), (), 32, 64), Exchange((), (), 96, 64)]
    row = report.counted("p2pkv", "tight_memory", exchanges, 1) | {"workload": "plain"}
    assert (row["found_share"], row["unequal"]) == (0.75, 1)
    assert "| tight_memory, plain | p2pkv | 75.0 % |" in report.table([row])


def test_an_arm_that_cannot_serve_a_workload_has_a_row_with_the_reason(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "mooncake", None)
    monkeypatch.setattr(tight_memory, "TinyModel", lambda workload, at: at.mkdir(parents=True))
    (row,) = tight_memory.run(["mooncake"], ["windows"], 128, 0, tmp_path, print)
    assert (row["workload"], row["found_share"]) == ("windows", None)
    assert row["memory_bytes"] == pytest.approx(row["needed_bytes"] / 2, rel=0.03)
    assert "mooncake could not run windows: mooncake is not installed" in report.table([row])


def test_the_ttft_confidence_interval_covers_the_true_ratio_despite_stalls():
    chance = random.Random(0)

    def seconds(usual):
        stall = 5 if chance.random() < 0.05 else 1
        return usual * chance.lognormvariate(0, 0.05) * stall

    found = [
        first_token.estimate([seconds(1.03) / seconds(1) for _ in range(100)]) for _ in range(200)
    ]
    assert 180 <= sum(abs(ratio - 1.03) <= error for ratio, error in found) < 200
    assert max(error for _, error in found) < 0.03


class SteadyEngine(RememberingEngine):
    """Takes 3 % longer with a store, and fails its tenth request then."""

    def __init__(self, model, connection, folder):
        self.has_store, self.prompts = bool(connection.connector), set()

    def ask(self, prompt, timeout_s):
        assert prompt[:BLOCK_TOKENS] not in self.prompts
        self.prompts.add(prompt[:BLOCK_TOKENS])
        if self.has_store and len(self.prompts) == 10:
            return Answer(None)
        return Answer("a", 1.03 if self.has_store else 1.0, 2.0, len(prompt))


def test_the_first_token_is_measured_until_the_interval_is_narrow(tmp_path, monkeypatch):
    monkeypatch.setattr(running, "Engine", SteadyEngine)
    contest = Contest(*[Model("none", "float32", 1)] * 2, tokenize, rounds.QUICK, 0, print)
    _, row = contest.first_token(["none", "offloading"], tmp_path, first_token.PAIRS_MAX)
    assert (row["requests"], row["failed"]) == (first_token.PAIRS_MIN, 1)
    assert row["ttft_ratio"] == pytest.approx(1.03)
    assert not first_token.is_enough(500, 0.015, seconds=1)
    assert first_token.is_enough(500, 0.015, seconds=first_token.PATIENCE_S)
    assert not first_token.is_enough(500, 0.025, seconds=first_token.PATIENCE_S)


@pytest.mark.processes
def test_the_plot_has_the_arms_that_ran(tmp_path):
    pytest.importorskip("matplotlib")
    from pictures import plot

    ran = report.row("p2pkv", "healthy", [Answer("a", 1, 2, 3), Answer(None)], 0, None)
    rows = [ran, report.absent("mooncake", "healthy", "it is not installed")]
    assert [file.name for file in plot.write(rows, tmp_path)] == ["engines-first-token.png"]


@pytest.mark.processes
def test_the_plot_has_a_colour_for_each_arm():
    pytest.importorskip("matplotlib")
    from pictures import plot

    assert plot.ARMS.keys() == arms.ARMS.keys()
