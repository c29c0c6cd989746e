"""Two real engines under exclusive caching share one full node."""

import random
from contextlib import ExitStack

import pytest
import vllm_models
from clusters import Cluster
from test_vllm_exclusive_caching import counters
from vllm_forks import BLOCK, Engine, connector
from vllm_traffic import random_tokens, serve

pytestmark = pytest.mark.timeout(3600)

MEMORY_BYTES = 128 << 20
ENGINE = {"num_gpu_blocks_override": 384, "max_model_len": 4096}
USERS, TURNS, AT_ONCE = 20, 600, 2
TURN_BLOCKS, CONVERSATION_BLOCKS = 20, 120


def model(folder, layers, heads, seed=0):
    """A block has one value per KV head, of 8 KiB per layer."""
    shape = {"num_attention_heads": heads, "num_key_value_heads": heads, "head_dim": 32}
    return vllm_models.tiny(folder, seed=seed, num_hidden_layers=layers, hidden_size=40, **shape)


def hit_rate(etcd, models):
    """Returns the percentage of earlier turns' tokens that were cached, in the second half."""
    chance, asked, cached = random.Random(0), 0, 0
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(1, etcd=etcd, memory_limit_bytes=MEMORY_BYTES))
        # Over TCP, the node allocates each value separately, as it does for a GPU.
        transfer = connector(cluster, shards_per_block=10, path="tcp")
        engines = [stack.enter_context(Engine(m, transfer, **ENGINE)) for m in models]
        histories = [[[] for _ in range(USERS)] for _ in engines]
        for turn in range(0, TURNS, AT_ONCE):
            which = chance.randrange(len(engines))
            prompts, counts = chance.sample(histories[which], AT_ONCE), turn >= TURNS / 2
            for tokens in prompts:
                more = random_tokens(chance, chance.randrange(1, 2 * TURN_BLOCKS) * BLOCK)
                if len(tokens + more) > CONVERSATION_BLOCKS * BLOCK:
                    tokens.clear()
                asked += counts * len(tokens)
                tokens += more
            answers = engines[which].do(serve, prompts, None, 1).answers
            cached += counts * sum(answer.cached for answer in answers)
        with cluster.client() as kv:
            [figures] = (node.figures for node in kv.stats().values())
        for engine in engines:
            assert engine.do(counters)["exclusive"] > TURNS / 5
        assert figures["objects"] > 3000
    return 100 * cached / asked


def test_two_value_sizes_hit_nearly_as_often_as_one(etcd, tmp_path):
    """The second model's blocks have the same bytes in both runs, as two values or as five."""
    first = model(tmp_path / "first", layers=2, heads=5)
    mixed = hit_rate(etcd, [first, model(tmp_path / "mixed", layers=5, heads=2)])
    equal = hit_rate(etcd, [first, model(tmp_path / "equal", layers=2, heads=5, seed=1)])
    print(f"hit rate: {mixed:.1f} % with two sizes, and {equal:.1f} % with one")
    assert 40 < equal < 95
    assert mixed >= equal - 5
