"""What the connector stores of models that need eight GPUs. docs/sizing.md has these sizes."""

import re
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from p2pkv.engine_versions import version_of

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # vLLM's imports cause some.

SIZING = Path(__file__).parents[2] / "docs" / "sizing.md"
ROWS = {
    "llama_3_70b": "Llama 3 70B",
    "deepseek_v3": "DeepSeek V3",
    "deepseek_v3_with_a_draft": "DeepSeek V3 with a draft layer of 8 KV heads",
    "deepseek_v4_flash": "DeepSeek V4 Flash, in `fp8_ds_mla`",
    "qwen35_397b": "Qwen3.5-397B",
    "qwen35_397b_with_mtp": "Qwen3.5-397B with MTP",
    "kimi_linear": "Kimi Linear",
    "qwen3_14b_with_dflash": "Qwen3 14B with 5 DFlash layers, window of 2,048",
}


@pytest.fixture(scope="module")
def models():
    if version_of("vllm") < (0, 36):
        pytest.skip("these layers are described as in vLLM 0.36")
    import vllm_large_models

    return vllm_large_models


def stored(layers, workers):
    saved = zip(*(worker.facts.saved_bytes for worker in workers), strict=True)
    return layers.stored_bytes(list(map(sum, saved)))


@pytest.mark.parametrize("name", ROWS)
def test_eight_ranks_store_what_one_does_and_the_manual_says(models, name):
    one, eight = (models.planned(getattr(models, name)(ranks), ranks) for ranks in (1, 8))
    size = stored(*eight)
    assert size[:2] == stored(*one)[:2]
    assert size.state == pytest.approx(stored(*one).state, rel=0.1)  # Its pages are padded.
    rest = round((size.window + size.state) / 2**20)
    cells = f"{size.token / 1024:.1f} KiB | {f'{rest} MiB' if rest else 'nothing'}"
    rows = re.findall(rf"(?m)^\| {re.escape(ROWS[name])} \| (.*) \|$", SIZING.read_text())
    assert cells in rows

    writers = Counter()
    for worker in eight[1]:
        for at, part in enumerate(worker.groups + worker.further_parts):
            writers[at if part.part_of is None else part.part_of, part.first_shard] += part.writer
    assert set(writers.values()) == {1}


@pytest.mark.parametrize(
    ("name", "ranks", "naming", "is_new"),
    [
        ("qwen35_397b", 8, "content", True),
        ("qwen35_397b", 8, "legacy", False),
        ("qwen35_397b", 2, "content", False),
        ("kimi_linear", 2, "content", True),
        ("kimi_linear", 1, "content", False),
        ("deepseek_v3_with_a_draft", 2, "content", True),
        ("deepseek_v3_with_a_draft", 1, "content", False),
    ],
)
def test_only_an_engine_that_stores_less_has_new_keys(models, name, ranks, naming, is_new):
    _, workers = models.planned(getattr(models, name)(ranks), ranks, naming)
    for rank, worker in enumerate(workers):
        assert (bool(worker.facts.parts), worker.facts.layout_by_head) == (is_new, "")
        assert is_new or all(shards == [rank] for shards in worker.facts.shards)


def test_each_rank_stores_heads_that_may_be_its_own_and_the_log_says_so(models):
    unknown = models.qwen35_397b(8)._replace(has_qkv_projections=False)
    with mock.patch("p2pkv.adapters.vllm.worker.memory.log") as log:
        assert stored(*models.planned(unknown, 8)).token == 8 * 15 * 1024
    assert [call.args[1:] for call in log.warning.call_args_list] == [(15, 2)]


def test_a_drafts_heads_are_not_taken_for_those_of_its_target(models):
    model = models.qwen35_397b_with_mtp(8)
    model = model._replace(draft=model.draft._replace(kv_heads=8))
    assert stored(*models.planned(model, 8)).token == (2 * 15 + 8) * 1024


def test_a_worker_reports_the_layout_of_a_release_that_did_not_know_its_draft(models):
    model = models.qwen35_397b_with_mtp(8)
    unknown = model._replace(draft=model.draft._replace(has_qkv_projections=False))
    now, before = (models.planned(each, 8)[1][0].facts for each in (model, unknown))
    assert before.parts != now.parts
    assert before.parts in now.former_parts
