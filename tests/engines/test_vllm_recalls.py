"""Real engines, each in a server's loop, between which every prompt moves at every turn.

The prompts fit only into the store and both engines together. Each answer is compared with that of
an engine without any cache.
"""

import multiprocessing
import os
import random
import signal
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import vllm_models
import zmq
from clusters import Cluster
from test_vllm_hybrid import FAMILIES
from test_vllm_identity import LORA, lora_request
from vllm_forks import BLOCK, Engine, connector, stored_blocks
from vllm_traffic import TOKENS, Answer, answer_of, differences, random_tokens, with_logprobs

pytestmark = pytest.mark.timeout(1800)

BLOCKS, BLOCK_BYTES = 128, 32 << 10
PROMPTS, PROMPT_BLOCKS, AT_ONCE = 28, 8, 4
ENGINE = {"num_gpu_blocks_override": BLOCKS + 1, "max_model_len": 512}
SERVER = {"variables": {"VLLM_ENABLE_V1_MULTIPROCESSING": "1"}}


def generate(llm, prompts, salt=None, lora=None):
    asked = [{"prompt_token_ids": prompt, "cache_salt": salt} for prompt in prompts]
    request = lora and lora_request("support", 1, lora)
    outputs = llm.generate(asked, with_logprobs(TOKENS), lora_request=request, use_tqdm=False)
    return list(map(answer_of, outputs))


def recalls(llm):
    ours = (metric for metric in llm.get_metrics() if metric.name == "vllm:p2pkv_recalls")
    return Counter({metric.labels["outcome"]: metric.value for metric in ours})


def recall_seconds(llm):
    return sum(each.value for each in llm.get_metrics() if each.name == "vllm:p2pkv_recall_seconds")


def signal_core(llm, number):
    (core,) = [child for child in multiprocessing.active_children() if "EngineCore" in child.name]
    os.kill(core.pid, number)


@dataclass
class Pair:
    cluster: Cluster
    engines: list[Engine]
    prompts: list[list[int]]
    right: list[Answer]
    tolerance: float
    lora: Path | None
    rounds: int = 0

    def ask(self, engine, start, count=AT_ONCE, salt=None):
        """Returns the fraction of these prompts' blocks that was not computed."""
        some = slice(start, start + count)
        answers = self.engines[engine].do(generate, self.prompts[some], salt, self.lora)
        assert differences(answers, self.right[some], self.tolerance) == []
        return sum(answer.cached for answer in answers) / (count * PROMPT_BLOCKS * BLOCK)

    def round(self):
        """Sends each prompt to the engine that has not had it in the last round."""
        self.rounds += 1
        starts = enumerate(range(0, PROMPTS, AT_ONCE), self.rounds)
        return sum(self.ask(at % 2, start) for at, start in starts) * AT_ONCE / PROMPTS


@contextmanager
def pair_of(etcd, model, tolerance=0.01, node_blocks=160, lora=None, events=(), **arguments):
    """``events`` has the address at which each engine publishes its KV events."""
    chance = random.Random(0)
    prompts = [random_tokens(chance, PROMPT_BLOCKS * BLOCK + 3) for _ in range(PROMPTS)]
    of_lora = LORA if lora else {}
    with Engine(model, enable_prefix_caching=False, max_num_seqs=PROMPTS, **of_lora) as plain:
        right = plain.do(generate, prompts, None, lora)
    with ExitStack() as stack:
        memory = node_blocks * BLOCK_BYTES
        cluster = stack.enter_context(Cluster(1, etcd=etcd, memory_limit_bytes=memory))
        engines, arguments = [], ENGINE | SERVER | of_lora | arguments
        transfer = connector(cluster, events_medium="STORAGE" if events else None)
        for endpoint in events or (None, None):
            publishing = endpoint and {"enable_kv_cache_events": True, "endpoint": endpoint}
            engine = Engine(model, transfer, kv_events_config=publishing, **arguments)
            engines.append(stack.enter_context(engine))
        pair = Pair(cluster, engines, prompts, right, tolerance, lora)
        for _ in range(4):
            pair.round()
        yield pair


def test_moved_prompts_are_recalled_unless_their_holder_sleeps_or_hangs(etcd, tmp_path):
    with pair_of(etcd, vllm_models.tiny(tmp_path)) as pair:
        assert pair.round() > 0.9
        assert all(engine.do(recalls)["written"] for engine in pair.engines)
        holder, requester = pair.engines
        # The second request outlasts the saves of the first.
        assert pair.ask(0, 0, salt="new") == pair.ask(0, AT_ONCE, 1, "new") == 0
        with pair.cluster.client() as kv:
            kv.delete_range("kv:")

        def recall(prompt, salt="new"):
            before = requester.do(recalls)
            return pair.ask(1, prompt, 1, salt), dict(requester.do(recalls) - before)

        assert recall(0, salt="other") == (0, {})
        holder.do(lambda llm: llm.sleep(level=0))
        assert recall(0) == (0, {"refused": 1})
        holder.do(lambda llm: llm.wake_up())
        assert recall(1) == (1, {"written": 1})
        holder.do(signal_core, signal.SIGSTOP)
        try:
            assert recall(2) == (0, {"timed_out": 1})
            waited = requester.do(recall_seconds)
            assert recall(3) == (0, {"timed_out": 1})
            assert requester.do(recall_seconds) == waited > 0
        finally:
            holder.do(signal_core, signal.SIGCONT)


def test_prompts_are_recalled_from_two_ranks(etcd, tmp_path):
    ranks = {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
    with pair_of(etcd, vllm_models.tiny(tmp_path), **ranks) as pair:
        assert pair.round() > 0.9
        assert all(engine.do(recalls)["written"] for engine in pair.engines)


def test_a_hybrid_models_prompts_are_recalled(etcd, tmp_path):
    family = FAMILIES["Gemma 3"]
    model = vllm_models.tiny(tmp_path, family.kind, **family.fields)
    arguments = family.arguments | {"num_gpu_blocks_override": 2 * BLOCKS + 1}
    with pair_of(etcd, model, family.tolerance, 64, **arguments) as pair:
        pair.round()
        assert all(engine.do(recalls)["written"] for engine in pair.engines)


def announced(llm, batches):
    """Returns the blocks that an engine's KV events have left listed as stored."""
    from msgspec import msgpack
    from vllm.distributed.kv_events import BlockStored, KVEventBatch

    listed = set()
    for batch in batches:
        for event in msgpack.decode(batch, type=KVEventBatch).events:
            if getattr(event, "medium", None) == "STORAGE":
                change = listed.update if type(event) is BlockStored else listed.difference_update
                change(event.block_hashes)
    return listed


def test_prompts_with_a_lora_are_recalled_and_announced(etcd, tmp_path):
    model, lora = vllm_models.tiny(tmp_path / "model"), vllm_models.lora(tmp_path / "lora", 0)
    with ExitStack() as stack, TemporaryDirectory() as folder:
        endpoints, context = [f"ipc://{folder}/{n}" for n in "ab"], zmq.Context()
        stack.callback(context.destroy, linger=0)
        feeds = [context.socket(zmq.SUB) for _ in endpoints]
        for feed, endpoint in zip(feeds, endpoints, strict=True):
            feed.subscribe("")
            feed.connect(endpoint)
        # A LoRA needs bfloat16, which halves the blocks and rounds coarsely.
        pair = stack.enter_context(pair_of(etcd, model, 0.2, 80, lora, endpoints))
        assert pair.round() > 0.9
        assert all(engine.do(recalls)["written"] for engine in pair.engines)
        listed = set()
        for engine, feed in zip(pair.engines, feeds, strict=True):
            batches = [feed.recv_multipart()[-1] for _ in iter(partial(feed.poll, 500), 0)]
            listed |= engine.do(announced, batches)
        # The node is too small for all of them, so this includes the blocks that only a GPU has.
        assert len(stored_blocks(pair.cluster)) < 0.9 * PROMPTS * PROMPT_BLOCKS < len(listed)
