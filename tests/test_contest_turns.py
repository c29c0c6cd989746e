"""The parts of the workload ``turns`` of ``benchmarks/engines.py`` that need no engine."""

import json
import statistics
import sys
import threading
from collections import Counter
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "benchmarks"))

from lib.contest.busy import report, rivals, turns, workloads
from lib.contest.busy.chat import Chat, result_of
from lib.contest.busy.hosts import new_host
from lib.contest.busy.node import Nodes
from lib.contest.busy.turns import Turn
from lib.contest.busy.workloads import MODEL_TOKENS_MAX, TOKEN_BYTES, WORKLOADS

TURNS = WORKLOADS["turns"].setup
REFUSED_ANSWER_TOKENS, BROKEN_ANSWER_TOKENS = 5, 6


def lengths_after(played):
    """Yields each turn's session with its tokens after the answer, without the system prompt."""
    tokens = Counter()
    for turn in played:
        tokens[turn.session] += len(turn.question) + turn.answer_tokens
        yield turn.session, tokens[turn.session]


@pytest.mark.parametrize(("name", "share"), [("turns", 1.7), ("turns_few", 1.2), ("turns_many", 3)])
def test_the_open_conversations_keep_their_share_of_the_caches(name, share):
    # The later turns show which conversations are open.
    setup = WORKLOADS[name].setup._replace(measured_turns=2500)
    plan, cache_tokens = turns.plan_of(setup, 0), 2 * setup.cache_tokens
    assert sum(len(turn.question) for turn in plan.opening) > 1.65 * cache_tokens
    played = [*plan.opening, *plan.settling, *plan.measured]
    shares = []
    for now in range(len(plan.opening), len(plan.opening) + 1500, 100):
        tokens = dict(lengths_after(played[:now]))
        returning = {turn.session for turn in played[now:]}
        shares.append(sum(tokens.get(session, 0) for session in returning) / cache_tokens)
    assert shares == pytest.approx([share] * len(shares), rel=0.15)
    assert statistics.fmean(shares) == pytest.approx(share, rel=0.05)
    longest = max(n for _, n in lengths_after(played))
    assert longest + setup.conversations.system_tokens <= MODEL_TOKENS_MAX


def test_about_200_queued_turns_do_not_fit_into_the_cache():
    setup = WORKLOADS["turns_queued"].setup
    plan, system_tokens = turns.plan_of(setup, 0), len(turns.system_prompt(setup, 0))
    lengths = list(lengths_after([*plan.opening, *plan.settling, *plan.measured]))
    mean_tokens = statistics.fmean(n for _, n in lengths[-len(plan.measured) :])
    running = (setup.cache_tokens - system_tokens) / mean_tokens
    assert system_tokens == 4096
    assert setup.clients_per_engine - running == pytest.approx(200, abs=30)
    assert len({turn.session for turn in plan.measured}) > turns.clients_of(setup)


def test_the_seed_decides_all_turns_and_running_requests_hold_under_a_third_of_a_cache():
    plan = turns.plan_of(TURNS, 0)
    assert plan != turns.plan_of(TURNS, 1)
    for name in ("turns_round_robin", "turns_large_store"):
        setup = WORKLOADS[name].setup._replace(settling_turns=TURNS.settling_turns)
        assert turns.plan_of(setup, 0) == plan
    lengths = list(lengths_after([*plan.opening, *plan.settling, *plan.measured]))
    mean_tokens = statistics.fmean(n for _, n in lengths[-len(plan.measured) :])
    assert 1 / 4 < TURNS.clients_per_engine * mean_tokens / TURNS.cache_tokens < 1 / 3


def test_each_store_is_as_large_as_its_engines_cache_and_offloading_saves_outputs():
    def options(arm, setup=TURNS):
        return rivals.start(ExitStack(), arm, setup, Path()).connection().options

    cache_bytes = TURNS.cache_tokens * TOKEN_BYTES
    assert options("lazy_offload") == {"cpu_bytes_to_use": cache_bytes, "lazy_offload": True}
    assert options("offloading")["cpu_bytes_to_use"] == cache_bytes
    assert options("offloading")["offload_prompt_only"] is False
    assert "offload_prompt_only" not in options("offloading", WORKLOADS["prefixes"].setup)
    arms = [run.arm for run in workloads.runs(["turns"], None, 1, has_earlier=True)]
    assert arms == ["p2pkv", "offloading", "lazy_offload", "none", "fair", "ideal", "p2pkv-before"]


@pytest.mark.parametrize(("name", "twin"), workloads.STICKY_TWINS.items())
def test_a_sticky_twin_differs_only_in_its_routing(name, twin):
    setup, sticky = WORKLOADS[name].setup, WORKLOADS[twin].setup
    assert setup != sticky == setup._replace(is_sticky=True, moved_share=0)
    assert turns.plan_of(setup, 0) == turns.plan_of(TURNS, 0)
    assert setup.memory_bytes == TURNS.memory_bytes


def routes_of(workload, session):
    setup = WORKLOADS[workload].setup
    return [tuple(turns.headers_of(setup, session, number).values()) for number in range(21)]


def test_a_moving_session_starts_like_a_sticky_one_and_gets_a_new_id_in_one_turn_of_five():
    renamings = 0
    for session in map(str, range(200)):
        routes = routes_of("turns_moving", session)
        assert set(routes_of("turns", session)) == {routes[0]}
        changes = sum(before != after for before, after in pairwise(routes))
        assert len(set(routes)) == 1 + changes
        renamings += changes
    assert renamings / (200 * 20) == pytest.approx(0.2, abs=0.02)


def test_ranks_share_a_host_and_only_sticky_sessions_name_their_rank():
    setup = WORKLOADS["turns_ranks"].setup
    assert (setup.ranks, setup.has_hosts, setup.has_router) == (2, False, False)
    assert set(routes_of("turns_ranks", "a")) == {()}
    ranks = {frozenset(routes_of("turns_ranks_sticky", str(session))) for session in range(20)}
    assert ranks == {frozenset({("0",)}), frozenset({("1",)})}


def test_a_rank_has_only_its_own_counters():
    page = 'vllm:a_total{engine="0",model_name="m"} 2.0\nvllm:a_total{engine="1"} 3.0\n'
    assert [report.counters_in(page, rank)["a"] for rank in (0, 1, None)] == [2, 3, 5]


class Completions(BaseHTTPRequestHandler):
    """Counts on from the prompt's length. Two lengths of the answer make it fail."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.prompts.setdefault(self.headers["X-Session-ID"], []).append(body["prompt"])
        length = body["max_tokens"]
        self.send_response(503 if length == REFUSED_ANSWER_TOKENS else 200)
        self.end_headers()
        if length == REFUSED_ANSWER_TOKENS:
            return
        for number in range(length - (length == BROKEN_ANSWER_TOKENS)):
            event = {"choices": [{"token_ids": [len(body["prompt"]) + number]}]}
            self.wfile.write(f"data: {json.dumps(event)}\n\n".encode())
        self.wfile.write(b"data: [DONE]\n\n")


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Completions) as server:
        server.prompts, server.url = {}, f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


def test_a_turn_waits_for_the_previous_output_and_includes_it_in_its_prompt(server):
    chat = Chat(server.url, [9], TURNS)
    exchanges = chat.play([Turn("a", [10], 2), Turn("a", [11], 1), Turn("b", [12], 3)])
    chat.play([Turn("a", [13], 1)])
    assert server.prompts == {
        "a": [[9, 10], [9, 10, 2, 3, 11], [9, 10, 2, 3, 11, 5, 13]],
        "b": [[9, 12]],
    }
    result = result_of(exchanges)
    assert sorted(result["output_lens"]) == [1, 2, 3]
    assert sorted(map(len, result["itls"])) == [0, 1, 2]


def test_the_client_counts_each_sessions_turns_for_its_routes(server):
    chat = Chat(server.url, [], WORKLOADS["turns_moving"].setup)
    for _ in range(21):
        chat.play([Turn("a", [1], 1), Turn("b", [2], 1)])
    routes = Counter(routes_of("turns_moving", "a") + routes_of("turns_moving", "b"))
    assert {(name,): len(prompts) for name, prompts in server.prompts.items()} == routes
    assert len(routes) > 2


def test_a_rejected_turn_and_a_truncated_output_count_as_failed(server):
    sent = [Turn("a", [1], REFUSED_ANSWER_TOKENS), Turn("a", [2], BROKEN_ANSWER_TOKENS)]
    result = result_of(Chat(server.url, [], TURNS).play(sent))
    assert result["output_lens"] == [0, 0]
    assert "503" in result["errors"][0]
    assert result["errors"][1] == "the answer has 5 tokens instead of 6"


@pytest.mark.long
@pytest.mark.isolated
@pytest.mark.processes
def test_each_host_has_a_full_node_in_its_own_shared_memory(tmp_path):
    with ExitStack() as stack:
        hosts = [new_host(stack, name) for name in ("a", "b")]
        nodes = Nodes(stack, TURNS._replace(memory_bytes=128 << 20), tmp_path, hosts)
        nodes.fill()
        for host, process in zip(hosts, nodes.processes, strict=True):
            assert (process.config.host, process.config.memory_limit_bytes) == (host.name, 64 << 20)
            assert list(Path(host.folder).glob(f"p2pkv-{process.name}-*"))
            assert not process.arenas
