"""A multimodal server does not accept raw embeddings merely because it uses p2pkv."""

import pytest
import vllm_models
from clusters import Cluster
from vllm_forks import Engine, Failed, connector, encoder, members, tier

pytestmark = pytest.mark.timeout(900)

WARNING = "clients may send raw embeddings"
ARGUMENTS = {
    "worker_cls": "vllm_stand_ins.WorkerWithoutKernels",
    "skip_tokenizer_init": False,
    "skip_mm_profiling": True,
}


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    # CLIP's usual activation needs an operator that a wheel for GPUs lacks on a CPU.
    return vllm_models.llava(tmp_path_factory.mktemp("llava"), hidden_act="relu")


@pytest.fixture(scope="module")
def engine(model, cluster):
    with Engine(model, connector(cluster), **ARGUMENTS) as engine:
        yield engine


def test_a_request_with_embeddings_is_refused(engine):
    def send(llm):
        import torch

        media = {"image": torch.zeros(1, 3, 5)}
        llm.generate({"prompt_token_ids": [vllm_models.PICTURE_TOKEN], "multi_modal_data": media})

    with pytest.raises(Failed, match="--enable-mm-embeds"):
        engine.do(send)
    assert WARNING not in engine.log()


def test_only_the_user_or_another_connector_enables_embedding_inputs(model, cluster, engine):
    def accepts(llm, blocks=None, encoders=None, asked=False):
        from vllm.config import ECTransferConfig, KVTransferConfig
        from vllm.engine.arg_utils import AsyncEngineArgs

        config = AsyncEngineArgs(
            model=str(model),
            enforce_eager=True,
            enable_mm_embeds=asked,
            kv_transfer_config=blocks and KVTransferConfig(**blocks),
            ec_transfer_config=encoders and ECTransferConfig(**encoders),
        ).create_engine_config()
        media = config.model_config.multimodal_config
        return media.enable_mm_embeds, media.allow_missing_mm_embeddings

    ours, other = connector(cluster), {"kv_connector": "ExampleConnector", "kv_role": "kv_both"}
    for case in [
        (tier(cluster),),
        (None, encoder(cluster)),
        (ours, encoder(cluster)),
        (members(other | {"kv_role": "kv_producer"}, ours),),
        (members(other | {"kv_connector": "OffloadingConnector"}, ours),),
    ]:
        assert engine.do(accepts, *case) == (False, False), case
    for case in [
        (ours, None, True),
        (other,),
        (other, encoder(cluster)),
        (members(other, ours),),
        (ours, {"ec_connector": "ECExampleConnector", "ec_role": "ec_consumer"}),
    ]:
        assert engine.do(accepts, *case) == (True, True), case
