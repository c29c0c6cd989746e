"""Using p2pkv does not let a chat request replace its rendered prompt by token ids."""

import asyncio

import pytest
import vllm_models
from vllm_forks import Engine, members

from p2pkv.engine_fit.versions import version_of

pytestmark = pytest.mark.timeout(900)

RENDERED, GIVEN = [1], [5, 6, 7]


def named(connector, role="kv_both", **options):
    return {"kv_connector": connector, "kv_role": role, "kv_connector_extra_config": options}


def chat_model(folder):
    import tokenizers
    import transformers

    words = tokenizers.models.WordLevel({f"w{n}": n for n in range(8)}, "w0")
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(words), chat_template="w1"
    ).save_pretrained(folder)
    return vllm_models.tiny(folder)


@pytest.mark.skipif(
    (version_of("vllm") or ()) < (0, 36), reason="this vLLM uses the ids even without a connector"
)
def test_token_ids_replace_the_template_only_by_the_flag_or_another_connector(tmp_path):
    def prompt_of(llm, transfer, has_flag=False):
        from vllm.config import KVTransferConfig
        from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
        from vllm.renderers import renderer_from_config
        from vllm.renderers.online_renderer import OnlineRenderer

        config = llm.llm_engine.vllm_config
        config.kv_transfer_config = transfer and KVTransferConfig(**transfer)
        frontend = OnlineRenderer(
            config.model_config,
            renderer_from_config(config),
            request_logger=None,
            enable_prompt_token_ids=has_flag,
        )
        request = ChatCompletionRequest(
            messages=[{"role": "user", "content": "w2"}],
            kv_transfer_params={"prompt_token_ids": GIVEN, "do_remote_prefill": True},
        )
        _, (prompt,) = asyncio.run(frontend.render_chat(request))
        assert request.kv_transfer_params == {"do_remote_prefill": True}
        return prompt["prompt_token_ids"]

    ours, worker = named("P2PKVConnector"), "vllm_stand_ins.WorkerWithoutKernels"
    with Engine(chat_model(tmp_path), worker_cls=worker, skip_tokenizer_init=False) as engine:
        for transfer in [
            None,
            named("OffloadingConnector", secondary_tiers=[{"type": "P2PKVTier"}]),
            members(named("OffloadingConnector"), ours),
            ours,
            named("P2PKVConnector", "kv_producer"),
            named("P2PKVConnector", "kv_consumer"),
        ]:
            assert engine.do(prompt_of, transfer) == RENDERED, transfer
        assert engine.do(prompt_of, ours, True) == GIVEN
        assert engine.do(prompt_of, members(named("NixlConnector", "kv_consumer"), ours)) == GIVEN
