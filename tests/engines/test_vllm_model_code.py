"""Real vLLM engines share blocks only if their models have the same code."""

# ruff: noqa: F811 - fixtures are imported

import pytest
import vllm_mixture
import vllm_models
from test_vllm_identity import cluster, fingerprint_of, old  # noqa: F401 - fixtures
from vllm_forks import WHOLE, Engine, connector, once, prompt

pytestmark = pytest.mark.timeout(900)

PLUGIN = """
from vllm import ModelRegistry
from vllm.model_executor.models.llama import LlamaForCausalLM
from vllm.v1.worker.cpu_worker import CPUWorker as Worker

class OwnLlama(LlamaForCausalLM):
    def forward(self, input_ids, positions, intermediate_tensors=None, inputs_embeds=None):
        embeddings = self.embed_input_ids(input_ids) * {scale}
        return super().forward(None, positions, intermediate_tensors, embeddings)

ModelRegistry.register_model("LlamaForCausalLM", OwnLlama)
"""


def code_of(llm):
    from p2pkv.adapters.vllm.identity import inspection

    (report,) = llm.collective_rpc(inspection.report, args=(None,))
    return {name for name in report.settings if name.startswith("code.")}


def test_a_corrected_plugin_loads_no_blocks_of_its_former_code(
    old,
    cluster,
    tmp_path,
    monkeypatch,
):
    monkeypatch.syspath_prepend(tmp_path)
    plugin = {"worker_cls": "own_llama.Worker"}
    (tmp_path / "own_llama.py").write_text(PLUGIN.format(scale=1))
    first = once(old, connector(cluster), prompt(), **plugin)
    assert once(old, connector(cluster), prompt(), **plugin) == (first.tokens, WHOLE)
    (tmp_path / "own_llama.py").write_text(PLUGIN.format(scale=128**0.5))
    corrected = once(old, connector(cluster), prompt(), **plugin)
    assert corrected.cached == 0
    assert corrected.tokens != first.tokens


def test_only_the_transformers_backend_adds_code_to_a_stock_engine(old, cluster, tmp_path):
    # scripts/vllm-on-cpu edits this file.
    edited = {"code.vllm.model_executor.layers.linear"} if vllm_mixture.is_installed() else set()
    with Engine(vllm_models.tiny(tmp_path, "Mistral"), connector(cluster)) as engine:
        assert engine.do(code_of) == edited
    with Engine(old, connector(cluster), model_impl="transformers") as engine:
        code = engine.do(code_of)
        first = engine.ask(prompt(1))
    assert "code.transformers.models.llama.modeling_llama" in code
    assert all(name.startswith("code.transformers.") for name in code - edited)
    again = once(old, connector(cluster), prompt(1), model_impl="transformers")
    assert again == (first.tokens, WHOLE)
