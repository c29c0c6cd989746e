"""Real SGLang engines share pages only if their models have the same code."""

# ruff: noqa: F811 - fixtures are imported

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from clusters import Cluster
from sglang_engine import Engine, with_p2pkv
from test_sglang_engine import Folders, Start, cluster, folders, shares, start  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

PLUGIN = """
from sglang.srt.models import llama

class LlamaForCausalLM(llama.LlamaForCausalLM):
    def forward(self, input_ids, positions, forward_batch, **keywords):
        embeddings = self.model.embed_tokens(input_ids) * {scale}
        return super().forward(input_ids, positions, forward_batch, input_embeds=embeddings)

EntryClass = LlamaForCausalLM
"""


def code_on_record(store: Cluster, engine: Engine) -> set[str]:
    engine.wait_for_fingerprint()
    with store.client(timeout=60.0) as kv:
        records = [json.loads(kv[key]) for key, _ in kv.scan_keys("kv-settings/")]
    return {name for record in records for name in record if name.startswith("code.")}


def test_only_the_transformers_backend_adds_code_to_a_stock_engine(
    start: Start,
    folders: Folders,
    cluster: Cluster,
) -> None:
    assert code_on_record(cluster, start(folders.old, **with_p2pkv(cluster))) == set()
    engine = start(folders.old, model_impl="transformers", **with_p2pkv(cluster))
    code = code_on_record(cluster, engine)
    assert "code.transformers.models.llama.modeling_llama" in code
    assert all(name.startswith("code.transformers.") for name in code)


def test_a_corrected_plugin_loads_no_pages_of_its_former_code(
    start: Start,
    folders: Folders,
    cluster: Cluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def released(scale: float) -> Engine:
        source = tmp_path / "own_models" / "own_llama.py"
        source.write_text(PLUGIN.format(scale=scale))
        os.utime(source, (0, 0))  # The start of a process is known only to a second.
        engine = start(folders.old, models="own_models", **with_p2pkv(cluster))
        engine.flush()
        return engine

    (tmp_path / "own_models").mkdir()
    (tmp_path / "own_models" / "__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    first = released(1)
    assert shares(first, released(1))
    assert not shares(first, released(128**0.5))
