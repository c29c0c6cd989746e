"""Engines' caches report to real nodes, and the commands show them."""

import json
from contextlib import ExitStack

import pytest
from clusters import Cluster
from msgspec.structs import replace
from test_monitoring import ODD_NAME, own_state, run, scrape  # noqa: F401

from p2pkv.adapters.cache import Cache, usage
from p2pkv.adapters.cache.prompts import PromptCounter
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.protocol.prompt_tokens import MissReason, TokenSource

pytestmark = pytest.mark.slow
FINGERPRINT = Fingerprint(
    model="Llama", dtype="f16", block_tokens=16, layout="vllm", extra=(("weights", "w"),)
)


@pytest.fixture
def cluster(etcd, monkeypatch):
    monkeypatch.setattr(usage, "EVERY_S", 0.05)
    with Cluster(2, etcd=etcd, bucket_count=8) as made:
        yield made


@pytest.fixture
def start(cluster):
    with ExitStack() as stack:

        def engine(host, fingerprint=FINGERPRINT, model="chat"):
            cache = stack.enter_context(Cache(cluster.client(), owned=True))
            cache.connect(60)
            cache.usage.model = model
            cache.usage.list_engine("vLLM 1.0", host)
            cache.announce(fingerprint)
            return cache

        yield engine


def shown(cluster, *arguments):
    return json.loads(run(cluster, *arguments, "--json").stdout)


def listed(cluster, count):
    def are_known():
        engines = shown(cluster, "engines")["engines"]
        return sum(each["fingerprint"] != "none" for each in engines) == count and engines

    return {each["host"]: each for each in cluster.wait(are_known, f"{count} engines")}


def test_every_view_has_the_same_three_shares_and_a_request_is_explained(cluster, start):
    cache = start("gpu-1", model=ODD_NAME)
    cached = {TokenSource.OWN: 500, TokenSource.LOCAL: 200, TokenSource.DISK: 100}
    computed = {MissReason.EVICTED: 150, MissReason.NEVER_SEEN: 50}
    PromptCounter(cache.usage).count(
        "chatcmpl-7\x1b[2J\ud800-1a2b", cached, computed, 0, (0.001, 0, 0.02)
    )
    cluster.wait(lambda: shown(cluster, "status")["prompt_tokens"]["own"], "a report")
    shares = (
        "50.0% from the engine's own cache, 30.0% loaded (local memory 20.0%, disk 10.0%), 20.0%"
    )
    assert shares in run(cluster, "status").stdout
    assert shares in run(cluster, "top").stdout
    assert "`evicted`, with 15.0%" in run(cluster, "advise").stdout
    (row,) = (line for line in run(cluster, "engines").stdout.splitlines() if "gpu-1" in line)
    assert ODD_NAME in row
    assert row.split()[-6:-3] == ["50.0%", "30.0%", "20.0%"]
    total = scrape(cluster)
    assert total("engine_prompt_tokens_total", model=ODD_NAME) == 1000
    assert total("engine_computed_tokens_total", reason="evicted") == 150
    assert total("engines") == 1

    (request,) = shown(cluster, "explain", "chatcmpl-7")["requests"]
    assert request["tokens"] == {"own": 500, "local": 200, "disk": 100, "computed": 200}
    assert list(request["computed"]) == ["evicted", "never_seen"]
    text = run(cluster, "explain", "chatcmpl-7").stdout
    assert "21.0 ms" in text
    assert "\x1b" not in text
    assert run(cluster, "explain", "chatcmpl-8").exit_code == 3
    assert run(cluster, "explain", "x" * 300).exit_code == 2


def test_a_burst_of_requests_is_counted_whole_although_only_the_latest_are_kept(cluster, start):
    cache, count = start("gpu-1"), usage.REQUESTS_MAX + 500
    prompts = PromptCounter(cache.usage)
    for number in range(count):
        prompts.count(f"r{number}.", {TokenSource.OWN: 1}, {}, 0)
    cluster.wait(lambda: run(cluster, "explain", f"r{count - 1}.").exit_code == 0, "the last one")
    cluster.wait(lambda: shown(cluster, "status")["prompt_tokens"]["own"] == count, "all tokens")


def test_status_warns_while_engines_with_equal_weights_share_nothing(cluster, start):
    start("gpu-1")
    start("private", replace(FINGERPRINT, extra=(*FINGERPRINT.extra, ("namespace", "n"))))
    start("fine-tune", replace(FINGERPRINT, block_tokens=8, extra=(("weights", "other"),)))
    listed(cluster, 3)

    def of_engines():
        return [each for each in shown(cluster, "status")["findings"] if each["topic"] == "engines"]

    assert of_engines() == []
    odd = start("gpu-2", replace(FINGERPRINT, block_tokens=64))
    (finding,) = cluster.wait(of_engines, "a warning")
    assert finding["message"].endswith("block_tokens: 64, not 16")
    odd.close()
    assert listed(cluster, 4)["gpu-2"]["state"] == "stopped"
    status = shown(cluster, "status")
    assert status["health"] == "ok"
    assert "engine_stopped" in [event["event"] for event in status["events"]]


def test_du_names_blocks_by_the_latest_served_name(cluster, start):
    for name in ("first", "second"):
        cache = start("gpu-1", model=name)
        cache.store(BlockKeys(FINGERPRINT).of([b"hash"]), [b"block"])
        assert name in [row["model"] for row in shown(cluster, "du")["prefixes"]]
