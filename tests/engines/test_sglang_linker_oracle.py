"""Seeded traffic on two SGLang engines with the linker, which ``sglang_oracle`` checks.

A seed chooses the engines' setup, the caching mode, the chats, and the faults. It does not fix the
timing, so a race may need several runs. ``P2PKV_TEST_SEED`` gives fresh seeds, and this names them:

    P2PKV_TEST_LINKER_SEEDS="7 101-150" scripts/test-engines pinned-sglang -s -k random_traffic
"""

from __future__ import annotations

import os
import random
import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace

import numpy as np
import pytest
import seed_runs
from clusters import Cluster
from seeds import amount, schedules
from sglang_engine import Timed, tiny_model_of
from sglang_linked import MARKS, MODES, PAGE, Linked, parts_of, with_linker
from sglang_oracle import BUGS, TAGS, Oracle, output_of, tag_of
from test_sglang_cache_kinds import RECURRENT, WINDOWS

from p2pkv.adapters.blocks.sequence_keys import SHARDS_MAX

pytestmark = MARKS

HOSTS, ROUNDS, PROMPT_MAX = "ab", 6, 1200
SIZES = {
    "max_total_tokens": 3072,
    "context_length": 1536,
    "chunked_prefill_size": 384,
    "max_running_requests": 4,
}
NODE_BYTES = 4 << 20
"""A node holds somewhat more than an engine's pool."""
CACHE = {"compute_bytes_per_s": 0, "lookup_timeout_s": 1.0, "transfer_timeout_s": 2.0}
SMALL_STATES = RECURRENT | {"linear_key_head_dim": 32, "linear_value_head_dim": 32}
STATES = {"max_mamba_cache_size": 24, "mamba_track_interval": PAGE}
FEW_WINDOWS = {"swa_full_tokens_ratio": 0.6}
SETUPS = {
    "recurrent_state": ("Qwen3Next", SMALL_STATES, STATES),
    "full_attention": ("Llama", {}, {}),
    "sliding_windows": ("Mellum", WINDOWS, FEW_WINDOWS),
    "recurrent_state-two_ranks": ("Qwen3Next", SMALL_STATES, STATES | {"tp_size": 2}),
    "sliding_windows-synchronous": (
        "Mellum",
        WINDOWS,
        FEW_WINDOWS | {"disable_overlap_schedule": True},
    ),
}


def setup_of(seed):
    return list(SETUPS)[seed % len(SETUPS)]


NAMED = [
    n for word in os.getenv("P2PKV_TEST_LINKER_SEEDS", "").split() for n in seed_runs.seeds(word)
]
SEEDS = sorted(NAMED or schedules(amount(2 * len(SETUPS), 50)), key=setup_of)


class Fleet(ExitStack):
    """Two hosts, each with a node and an engine. Seeds with the same setup share them."""

    def __init__(self, etcd, folders):
        super().__init__()
        self._etcd, self._folders, self.setup = etcd, folders, None

    def start(self, setup):
        if setup == self.setup:
            return
        self.stop()
        family, config, arguments = SETUPS[setup]
        folder = self._folders.mktemp(setup)
        model = tiny_model_of(folder / "model", family, **config)
        self.cluster = Cluster(0, etcd=self._etcd, memory_limit_bytes=NODE_BYTES)
        self.enter_context(self.cluster)
        self.oracles, self.engines = [Oracle(folder / f"{host}.events") for host in HOSTS], []
        for host in HOSTS:
            self.cluster.add_node(host, host=host)
        for host, oracle in zip(HOSTS, self.oracles, strict=True):
            linked = with_linker(self.cluster, host=host, cache=CACHE) | SIZES | arguments
            engine = Linked(model, folder / f"{host}.log", oracle, **linked)
            self.engines.append(self.enter_context(closing(engine)))
        for engine in self.engines:
            engine.wait_for_fingerprint()
        prefixes = {re.findall(r"keys begin with (\S+)", engine.log)[-1] for engine in self.engines}
        assert len(prefixes) == 1, "the engines must share pages, although their options differ"
        self.kv = self.enter_context(self.cluster.client())
        self.setup = setup

    def stop(self):
        self.setup = None
        self.close()


@pytest.fixture(scope="module")
def fleet(etcd, tmp_path_factory):
    with Fleet(etcd, tmp_path_factory) as fleet:
        yield fleet


@dataclass
class Chat:
    salt: str | None
    start: list[int]
    turns: list[tuple[list[int], list[int]]] = field(default_factory=list)
    """Each prompt, with its output."""


class Scenario:
    def __init__(self, fleet, seed, bug="none", **fixed):
        self.fleet, self.seed, self.bug = fleet, seed, bug
        self.random = pick = random.Random(seed)
        self.choices = {
            "caching": pick.choice(["inclusive", "exclusive", "exclusive", "switching", "policy"]),
            "routing": pick.choice(["round_robin", "round_robin", "sticky", "random"]),
            "delay_s": pick.choice([0, 0.02, 0.1, 0.1]),
            "retraction_steps": pick.choice([0, 7, 19]),
            "fault": pick.choice(["none", "kill", "pause", "delete"]),
            "fault_round": pick.randrange(3, ROUNDS - 1),
        } | fixed
        prefixes = [self.text(pick.randint(60, 330)) for _ in range(2)]
        self.chats = [
            Chat(pick.choice([None, None, None, "tenant"]), pick.choice([[], *prefixes]))
            for _ in range(pick.randint(8, 12))
        ]
        self.failures, self.counts, self.pages = Counter(), Counter(), {}

    def text(self, tokens):
        return self.random.choices(range(2, 512), k=tokens)

    def next_prompt(self, chat):
        pick = self.random
        if pick.random() < 0.1:
            chat.turns = list(pick.choice(self.chats).turns)  # It forks, perhaps with another salt.
        how = pick.choices(["continue", "regenerate", "edit", "template"], [6, 1, 1, 2])[0]
        if not chat.turns or sum(map(len, chat.turns[-1])) > PROMPT_MAX:
            chat.turns = []
            return chat.start + self.text(pick.randint(130, 600))
        prompt, output = chat.turns[-1]
        if how == "regenerate":
            return chat.turns.pop()[0]
        if how == "edit":
            at = pick.randrange(len(chat.turns))
            prompt, chat.turns = chat.turns[at][0], chat.turns[:at]
            return prompt[: -pick.randint(1, 100)] + self.text(pick.randint(1, 150))
        if how == "template":
            prompt, output = prompt[: -pick.randint(1, 8)], self.text(len(output) // 2)
        # Some prompts end at a page's boundary, or just after it.
        exact = -len(prompt + output) % PAGE + pick.choice([PAGE, 1])
        return prompt + output + self.text(pick.choice([exact, pick.randint(1, 200)]))

    def play(self):
        fleet, choices = self.fleet, self.choices
        fleet.kv.delete_range("")
        for oracle in fleet.oracles:
            controls = oracle.controls
            controls.seed, controls.bug = self.seed, BUGS.index(self.bug)
            controls.delay_s = choices["delay_s"]
            controls.retraction_steps = choices["retraction_steps"]
        for number in range(ROUNDS):
            self.play_round(number)
            self.read_events()
            if self.failures:
                return
        for engine in fleet.engines:
            engine.wait_until_idle()
            engine.call("round_trip")  # An idle scheduler checks its pools between two requests.
        self.check_store()
        for engine in fleet.engines:
            engine.flush()
            engine.assert_no_errors()
        self.read_events()

    def play_round(self, number):
        pick, engines, choices = self.random, self.fleet.engines, self.choices
        for engine in engines:
            caching = choices["caching"]
            modes = {"policy": None, "switching": pick.choice(list(MODES))}
            engine.caching.force(modes.get(caching, caching))
        queues = [[] for _ in engines]
        for at, chat in enumerate(self.chats):
            turn = {"round_robin": number, "sticky": 0, "random": pick.randrange(2)}
            request = Timed(
                self.next_prompt(chat),
                pick.choices([1, 3, 8, 20, PAGE + 6], [3, 5, 8, 3, 1])[0],
                chat.salt,
                after_s=pick.choice([0, 0, pick.uniform(0, 0.3)]),
                abort_s=pick.uniform(0, 0.2) if pick.random() < 0.12 else None,
            )
            queues[(at + turn[choices["routing"]]) % 2].append((chat, request))
            if pick.random() < 0.15:  # The same prompt is sampled twice at once.
                pick.choice(queues).append(
                    (replace(chat, turns=[]), request._replace(abort_s=None))
                )
        with ThreadPoolExecutor(len(engines)) as threads:
            calls = [
                threads.submit(engine.call, "generate_timed", requests=[r for _, r in queue])
                for engine, queue in zip(engines, queues, strict=True)
            ]
            if number == choices["fault_round"]:
                self.check_store()
                self.cause_fault(calls)
        outputs = [output for call in calls for output in call.result()]
        asked = [each for queue in queues for each in queue]
        for (chat, request), (tokens, reason) in zip(asked, outputs, strict=True):
            right = output_of(request.prompt, request.salt, request.new_tokens)
            is_aborted = reason["type"] == "abort" and not reason.get("status_code")
            if is_aborted and request.abort_s is not None:
                self.counts["aborts"] += 1
                right = right[: len(tokens)]
            elif reason["type"] != "length":
                self.failures[f"a request has failed: {reason}"] += 1
            if tokens != right:
                self.failures["an output is wrong"] += 1
            chat.turns.append((request.prompt, right))

    def cause_fault(self, calls):
        pick, cluster, fault = self.random, self.fleet.cluster, self.choices["fault"]
        node = cluster[pick.choice(HOSTS)]
        time.sleep(pick.uniform(0, 0.3))
        if fault == "delete":
            self.fleet.kv.delete_range("kv:")
        elif fault == "pause":
            node.pause()
            time.sleep(pick.choice([0.3, 1.2, 2.5]))
            node.resume()
        elif fault == "kill":
            node.kill()
            for call in calls:
                call.exception()
            node.start()
            cluster.wait_settled()

    def read_events(self):
        for kind, name, *stamps in (e for oracle in self.fleet.oracles for e in oracle.take()):
            if kind == "page":
                self.pages[name] = np.array(stamps[0])
            else:
                (self.failures if kind == "failure" else self.counts)[name] += 1

    def check_store(self):
        keys = [key for key, _ in self.fleet.kv.scan_keys("kv:")]
        values = self.fleet.kv.batch_get(keys)
        self.read_events()
        for key, value in zip(keys, values, strict=True):
            if value is not None:
                self.counts["stored values"] += 1
                if not self.is_right(*parts_of(key), np.frombuffer(value, np.float32)):
                    self.failures["a stored value is wrong"] += 1

    def is_right(self, shard, name, numbers):
        (group, rank), setup = divmod(shard, SHARDS_MAX), self.fleet.setup
        if name not in self.pages or not (abs(numbers) < 1 << 24).all():
            return False
        stamps, tags = np.divmod(numbers.astype(np.int64), TAGS)
        if group and setup.startswith("recurrent"):  # It includes the convolution's last inputs.
            return {*tags} == {tag_of(rank, 0)} and {*stamps} == {*self.pages[name][-3:]}
        # A hybrid model has full attention in its second layer.
        layers = (0, 1) if setup.startswith("full") else (1 - group,)
        own = np.array([tag_of(rank, layer, is_value) for layer in layers for is_value in (0, 1)])
        right = self.pages[name][None, :, None] * TAGS + own[:, None, None]
        return (numbers.reshape(len(own), PAGE, -1) == right).all()


@pytest.mark.parametrize("seed", SEEDS, ids=lambda seed: f"seed_{seed}_{setup_of(seed)}")
def test_random_traffic(fleet, seed):
    fleet.start(setup_of(seed))
    scenario = Scenario(fleet, seed)
    print(f"\nP2PKV_TEST_LINKER_SEEDS={seed}: {scenario.choices}")
    try:
        scenario.play()
        print(dict(scenario.counts))
        assert not scenario.failures, "\n".join(scenario.failures)
    except BaseException:
        fleet.stop()
        raise
    assert all(scenario.counts[name] for name in ("loads", "stored values", "idle checks"))


@pytest.mark.parametrize(
    ("bug", "finding"),
    [("early_unlock", "during a save"), ("early_load_report", "a prefill from token")],
)
def test_the_oracle_finds_a_planted_bug(fleet, bug, finding):
    fleet.start("sliding_windows")
    choices = {"caching": "exclusive", "routing": "round_robin", "delay_s": 0.5, "fault": "none"}
    scenario = Scenario(fleet, 0, bug, **choices)
    try:
        scenario.play()
    finally:
        fleet.stop()
    assert any(finding in failure for failure in scenario.failures), scenario.failures
