"""vLLM hits what its host has while etcd and the other host are away, also after a restart."""

from __future__ import annotations

from pathlib import Path

import pytest
from clusters import SOON_FENCE, Cluster
from outage import leave_alone
from test_vllm import SLOW_S, ask, prompt, transfer, whole
from vllm_process import Engine, engines

from p2pkv.testing.waiting import wait_for

pytestmark = [pytest.mark.timed, pytest.mark.timeout(1800)]

PROMPTS = [prompt(number) for number in range(6)]


def wait_for_all_hits(engine: Engine, right: list[list[int]]) -> None:
    def hits_all() -> bool:
        answer = ask(engine, *PROMPTS)
        assert answer["tokens"] == right
        return set(answer["cached"]) == {whole()}

    wait_for(hits_all, "the engine misses", SLOW_S)


def test_an_engine_hits_on_its_fenced_node(model: Path) -> None:
    with Cluster(0, **SOON_FENCE) as cluster:
        for name in "ab":
            cluster.add_node(name, host=name)
        seeds = [cluster.endpoint(name) for name in "ab"]
        options = transfer(cluster, host="a", etcd_endpoints=None, seeds=seeds)
        arguments = {"model": str(model), "transfer": options}
        with engines(arguments) as (engine,):
            right = ask(engine, *PROMPTS)["tokens"]
            wait_for_all_hits(engine, right)
            leave_alone(cluster, "a")
            for number in range(10, 14):  # The saves of these fail.
                assert ask(engine, prompt(number))["cached"] == [0]
            wait_for_all_hits(engine, right)
        with engines(arguments) as (restarted,):
            wait_for_all_hits(restarted, right)
        for node in cluster:
            node.kill()
