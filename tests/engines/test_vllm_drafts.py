"""Speculative decoding in real engines. "Right" is the answer of an engine without drafts."""

import pytest
import vllm_models
from clusters import Cluster
from vllm_forks import WHOLE, Engine, connector, prompt

pytestmark = pytest.mark.timeout(900)

TOKENS = 40


def accepted_share(llm):
    totals = {m.name: m.value for m in llm.get_metrics() if hasattr(m, "value")}
    drafted = totals["vllm:spec_decode_num_draft_tokens"]
    return totals["vllm:spec_decode_num_accepted_tokens"] / drafted if drafted else None


@pytest.mark.parametrize("method", ["ngram", "draft_model"])
def test_an_engine_with_speculative_decoding_loads_prompt_and_output_blocks(etcd, tmp_path, method):
    model = vllm_models.tiny(tmp_path)
    of_method = {"prompt_lookup_min": 1, "prompt_lookup_max": 3}
    if method == "draft_model":
        of_method = {"model": str(model)}
    drafts = {"speculative_config": {"method": method, "num_speculative_tokens": 3} | of_method}
    drafts["async_scheduling"] = method != "ngram"  # vLLM does not support that combination.
    with Engine(model) as plain:
        right = plain.ask(prompt(), tokens=TOKENS).tokens
        next_turn = {"prompt_token_ids": [*prompt()["prompt_token_ids"], *right, 2, 3]}
        right_next = plain.ask(next_turn).tokens
    with Cluster(1, etcd=etcd) as cluster, Engine(model, connector(cluster), **drafts) as engine:
        assert engine.ask(prompt(), tokens=TOKENS) == (right, 0)
        assert engine.ask(prompt(), tokens=TOKENS) == (right, WHOLE)
        # The last block of this hit was filled by drafts, of which some were rejected.
        assert engine.ask(next_turn) == (right_next, WHOLE + 32)
        share = engine.do(accepted_share)
    # A draft model that equals the target guesses everything, if its blocks were loaded rightly.
    assert share > 0.9 if method == "draft_model" else share is not None
