"""Real vLLM engines save no block that would give another request a wrong answer."""

import importlib.util

import pytest
import vllm_models
from clusters import Cluster
from test_vllm_encoder import PICTURES, Viewer, outputs, question
from vllm_forks import BLOCK, WHOLE, Engine, connector, encoder, prompt, stored_blocks, tier

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def cluster(etcd):
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


def metric(engine, name):
    return engine.do(lambda llm: sum(m.value for m in llm.get_metrics() if m.name == name))


def spoil(engine, part, *, is_faulty=lambda output: True):
    """Makes a part of the model compute NaNs. Returns a function that heals it."""

    def hook(_, __, output):
        return output * float("nan") if is_faulty(output) else output

    def add(model):
        model.fault = model.get_submodule(part).register_forward_hook(hook)

    engine.do(lambda llm: llm.apply_model(add))
    return lambda: engine.do(lambda llm: llm.apply_model(lambda model: model.fault.remove()))


@pytest.mark.parametrize(
    "dtype", ["float32", "float16", "bfloat16", "float8_e4m3fn", "float8_e5m2", "float8_e4m3fnuz"]
)
def test_the_nan_check_agrees_with_torch_for_each_float_format(dtype):
    import torch

    from p2pkv.adapters import finite

    dtype = getattr(torch, dtype)
    bits = torch.randint(0, 256, (4096, 4), dtype=torch.uint8)
    bits[:256, 3] = torch.arange(256)
    right = bits.view(dtype).float().isfinite().all(1)
    assert torch.equal(finite.finite_rows(bits, dtype), right)
    assert not right.all()
    if mixed := finite.common_format([dtype, torch.bfloat16, torch.float32]):
        for value, is_finite in ((float("nan"), False), (-448.0, True)):
            vector = torch.full((1, 8), value).to(dtype).view(torch.uint8)
            assert finite.finite_rows(vector, mixed).item() == is_finite
    assert finite.common_format([dtype, torch.uint8]) is None


@pytest.mark.parametrize(
    ("adapter", "name"),
    [(connector, "vllm:p2pkv_nonfinite_blocks"), (tier, "vllm:p2pkv_tier_nonfinite_blocks")],
)
def test_blocks_with_nans_are_not_saved(tmp_path, cluster, adapter, name):
    with Engine(vllm_models.tiny(tmp_path), adapter(cluster)) as engine:
        heal = spoil(engine, "model.layers.0.mlp")
        wrong = engine.ask(prompt())
        assert not stored_blocks(cluster)
        assert "hold NaNs or infinities" in engine.log()
        heal()
        right = engine.ask(prompt())
        assert right.cached == 0
        assert right.tokens != wrong.tokens
        assert engine.ask(prompt()) == (right.tokens, WHOLE)
        assert metric(engine, name) == WHOLE // BLOCK
        if adapter is connector:
            spoil(engine, "model.layers.0.mlp", is_faulty=lambda output: output.shape[-2] == 1)
            engine.ask(prompt(1), tokens=2 * BLOCK)
            assert len(stored_blocks(cluster)) == 2 * WHOLE // BLOCK, "only the prompt is saved"


def test_the_v1_runner_finds_nans_in_the_output_if_the_cache_cannot_show_them(tmp_path, cluster):
    if importlib.util.find_spec("vllm.v1.worker.gpu_model_runner") is None:
        pytest.skip("this vLLM has no V1 runner")
    packed = {"worker_extension_cls": "vllm_packed_cache.Extension"}
    with Engine(vllm_models.tiny(tmp_path), connector(cluster), **packed) as engine:
        heal = spoil(engine, "model.layers.0.mlp")
        engine.ask(prompt())
        assert not stored_blocks(cluster)
        heal()
        assert [engine.ask(prompt()).cached for _ in range(2)] == [0, WHOLE]


def test_recurrent_states_with_nans_are_not_saved(tmp_path, cluster):
    fields = vllm_models.NEMOTRON | {"hybrid_override_pattern": "*-M"}
    model = vllm_models.tiny(tmp_path, "NemotronH", **fields)
    with Engine(model, connector(cluster), max_num_batched_tokens=64, max_num_seqs=1) as engine:
        heal = spoil(engine, "model.layers.1.mixer")
        engine.ask(prompt(0, 300))
        assert "hold NaNs or infinities" in engine.log()
        heal()
        right = engine.ask(prompt(0, 300))
        again = engine.ask(prompt(0, 300))
        assert (right.cached, again.tokens) == (0, right.tokens)
        assert again.cached


@pytest.fixture(scope="module")
def llava(tmp_path_factory):
    return vllm_models.llava(tmp_path_factory.mktemp("llava"))


def test_an_encoders_output_with_nans_is_not_saved(llava, cluster):
    def not_collected(llm):
        """Only vLLM's newer runner collects the counts of an encoder's worker."""
        from vllm.distributed.ec_transfer import get_ec_transfer

        stats = get_ec_transfer().get_ec_connector_stats()
        return stats.data["encoder_nonfinite_outputs"] if stats else 0

    with Viewer(llava, encoder(cluster)) as engine:
        heal = spoil(engine, "multi_modal_projector")
        engine.see(question("red"))
        assert not outputs(cluster)
        heal()
        assert [engine.see(question("red")).encoded for _ in "12"] == [1, 0]
        counted = engine.metric("encoder_nonfinite_outputs") + engine.do(not_collected)
        assert counted == 1


@pytest.mark.parametrize("adapter", [connector, tier])
def test_images_with_the_same_id_do_not_share_stored_blocks(llava, cluster, adapter):
    def named(colour, name="photo"):
        options = {"mm_processor_kwargs": {"do_resize": True}}
        return question(colour, multi_modal_uuids={"image": [name]}, **options)

    def start():
        return Engine(llava, adapter(cluster), mm_processor_cache_gb=0, **PICTURES)

    with start() as engine:
        red = engine.ask(named("red"))
        before = stored_blocks(cluster)
        # vLLM's own caches give this request the red picture's blocks and output.
        assert engine.ask(named("blue"), forget=False).tokens == red.tokens
        engine.ask(named("blue"))
        assert stored_blocks(cluster) == before
    with start() as engine:
        blue = engine.ask(named("blue"))
        assert (blue.cached, blue.tokens != red.tokens) == (BLOCK, True)
        assert engine.ask(named("red", "another id")) == (red.tokens, 4 * BLOCK)
        assert engine.ask(question("blue")) == (blue.tokens, 4 * BLOCK)


def test_prompts_that_mix_embeddings_differently_share_no_blocks(tmp_path, cluster):
    import torch

    rows = torch.randn(4 * BLOCK + 1, 128, generator=torch.Generator().manual_seed(0))
    mask = [position < BLOCK for position in range(2 * BLOCK + 1)]
    mixed = {"prompt_token_ids": [0] * len(mask), "prompt_is_token_ids": mask}
    model = vllm_models.tiny(tmp_path)
    with Engine(model, connector(cluster), enable_prompt_embeds=True) as engine:
        of_mixed = engine.ask(mixed | {"prompt_embeds": rows[: len(mask)]})
        assert engine.ask({"prompt_embeds": rows}, forget=False).cached == 2 * BLOCK
        assert not stored_blocks(cluster)
        right = engine.ask({"prompt_embeds": rows})
        assert engine.ask({"prompt_embeds": rows}) == (right.tokens, 4 * BLOCK)
        assert engine.ask(mixed | {"prompt_embeds": rows[: len(mask)]}) == of_mixed
