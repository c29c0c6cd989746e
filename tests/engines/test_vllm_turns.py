"""The workload ``turns`` of ``benchmarks/engines.py``, with real engines and the real router."""

import json
import subprocess
import sys
import threading
import urllib.request
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path

import pytest
import vllm_mixture

from p2pkv.testing import isolation

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


@pytest.fixture(autouse=True)
def newest_vllm():
    if not vllm_mixture.is_installed():
        pytest.skip("the round busy runs under scripts/test-engines vllm-on-cpu")


@pytest.mark.filterwarnings("ignore:`torch.jit:DeprecationWarning")
def test_the_lazy_offload_copy_backend_round_trips_each_layer_of_a_block(monkeypatch):
    import torch

    monkeypatch.syspath_prepend(BENCHMARKS)
    from lib.contest.lazy_offload import PlainCopyBackend

    first = torch.arange(24).view(2, 4, 3)
    device, host, events = first.clone(), torch.zeros(2, 2, 3, dtype=first.dtype), []
    backend = PlainCopyBackend()
    backend.init(dict(zip("ab", device, strict=True)), dict(zip("ab", host, strict=True)))
    for number, (sources, targets, is_store) in enumerate(
        [([2, 3], [1, 0], True), ([1, 0], [0, 1], False)]
    ):
        backend.launch_copy(sources, targets, is_store, number, events)
        events[number][1].synchronize()
    backend.shutdown()
    assert [(number, event.query()) for number, event in events] == [(0, True), (1, True)]
    assert torch.equal(device, first[:, [2, 3, 2, 3]])


class TellsItsPort(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % self.server.server_port)

    def do_POST(self):
        self.do_GET()


def test_the_router_moves_about_one_turn_in_ten_of_turns_moving(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    from lib.contest.busy import router, turns, workloads
    from lib.contest.serving import DIRECTLY

    def port_of(session, number):
        headers = turns.headers_of(workloads.WORKLOADS["turns_moving"].setup, session, number)
        headers["Content-Type"] = "application/json"
        post = urllib.request.Request(f"{url}/v1/completions", b'{"prompt": [1]}', headers)
        with DIRECTLY.open(post, timeout=60) as response:
            return response.read()

    with ExitStack() as stack:
        urls = []
        for _ in range(2):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), TellsItsPort))
            threading.Thread(target=server.serve_forever, args=[0.01]).start()
            stack.callback(server.shutdown)
            urls.append(f"http://127.0.0.1:{server.server_port}")
        url = router.start_router(stack, urls, is_sticky=True, logs=tmp_path)
        ports = [[port_of(f"session-0-{s}", number) for number in range(21)] for s in range(40)]
    moved = [before != after for own in ports for before, after in pairwise(own)]
    assert sum(moved) / len(moved) == pytest.approx(0.1, abs=0.04)


def rows_of(*options):
    command = [sys.executable, BENCHMARKS / "engines.py", "--quick", "--json", "--rounds=busy"]
    return json.loads(subprocess.check_output([*command, *options]).splitlines()[-1])["rows"]


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_vllms_balancer_moves_conversations_between_ranks_which_costs_the_fair_arm_no_hits():
    rows = rows_of("--workloads=turns_ranks,turns_ranks_sticky", "--arms=none,fair")
    for row in rows:
        assert (row["reason"], row["failed"]) == (None, 0)
        assert (
            0 < min(row["requests_by_engine"]) < sum(row["requests_by_engine"]) == row["requests"]
        )
    none, fair, sticky_none, sticky_fair = (row["found_share"] for row in rows)
    assert none < sticky_none - 0.1
    assert fair > sticky_none + 0.1
    assert fair == pytest.approx(sticky_fair, abs=0.05)


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_all_benchmark_arms_complete_every_turn_with_the_expected_hits():
    if why := isolation.why_not():
        pytest.skip(why)
    rows = {row["arm"]: row for row in rows_of("--workloads=turns")}
    outcomes = {arm: (row["reason"], row["failed"]) for arm, row in rows.items()}
    arms = "p2pkv", "offloading", "lazy_offload", "none", "fair", "ideal"
    assert outcomes == dict.fromkeys(arms, (None, 0))
    assert len({tuple(row["requests_by_engine"]) for row in rows.values()}) == 1
    assert sum(rows["none"]["requests_by_engine"]) == rows["none"]["requests"]
    assert all(0 < row["gpu_busy_share"] <= 1 for row in rows.values())
    found = {arm: row["found_share"] for arm, row in rows.items()}
    # The system prompt alone is 0.12 of the tokens, so sticky routing has found conversations.
    assert found["none"] > 0.4
    # The offloading holds what the engine holds, and the lazy one holds what the engine has lost.
    assert found["offloading"] == pytest.approx(found["none"], abs=0.05)
    assert found["lazy_offload"] > found["offloading"] + 0.1
    assert found["ideal"] > found["none"] + 0.1
    assert found["fair"] > found["ideal"] - 0.03
    assert rows["p2pkv"]["metrics"]["p2pkv_loaded_blocks"] > 0
