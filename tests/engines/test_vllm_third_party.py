"""Which real vLLM engines share blocks through Mooncake's and LMCache's connectors.

"Right" is the answer of an engine that has computed everything itself.
"""

import json
import os
import shutil
from contextlib import ExitStack
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
import vllm_models
import vllm_patches
from clusters import Cluster
from mooncake_encoder_stores import assert_it_shares_nothing
from test_vllm import LMCACHE, lmcache_server
from test_vllm_identity import LORA, PICTURES, lora_request, question
from test_vllm_saving import as_prompt, neighbour, tokens, with_parameters
from vllm_forks import (
    BLOCK,
    WHOLE,
    Engine,
    core_of,
    end_saves,
    greedy,
    members,
    once,
    prompt,
    update,
)
from weight_locks import being_read

from p2pkv.commands.mooncake import SHIM
from p2pkv.engine_fit.versions import version_of
from p2pkv.testing.waiting import wait_for

pytestmark = pytest.mark.timeout(900)

HAS_OWN_CLASS = (version_of("lmcache") or ()) >= (0, 5, 7)
"""vLLM's own ``LMCacheConnectorV1`` cannot import such an LMCache."""
OWN_MODULE = "lmcache.integration.vllm.lmcache_connector_v1"
BLOCKS = WHOLE // BLOCK
MOONCAKE = {
    "mode": "standalone-store",
    "global_segment_size": 0,
    "local_buffer_size": "16MB",
    "protocol": "tcp",
    "metadata_server": "P2PHANDSHAKE",
    "master_server_address": "unused:1",
}
INSIDE = {
    "chunk_size": BLOCK,
    "local_cpu": False,
    "max_local_cpu_size": 0.1,
    "remote_serde": "naive",
    "pre_caching_hash_algorithm": "sha256_cbor",
    "remote_storage_plugins": ["p2pkv"],
    "extra_config": {
        "remote_storage_plugin.p2pkv.module_path": "p2pkv.adapters.lmcache",
        "remote_storage_plugin.p2pkv.class_name": "P2PKVConnectorAdapter",
    },
}


def only(*kinds):
    return pytest.mark.parametrize("store", kinds, indirect=True)


class Store:
    """Starts engines that reach the cluster through one of the connectors."""

    def __init__(self, kind, cluster, folder, stack):
        self.kind, self._cluster, self._folder, self._stack = kind, cluster, folder, stack
        self._sentinels = iter(range(1000, 2000))
        self._extra = {}
        self._variables = LMCACHE | {
            "P2PKV_CLUSTER": cluster.name,
            "P2PKV_ETCD__ENDPOINTS": ",".join(cluster.etcd.endpoints),
            "P2PKV_LOOKUP_TIMEOUT_S": "30",
            "P2PKV_TRANSFER_TIMEOUT_S": "30",
        }
        if kind == "mooncake":
            self._name = "MooncakeStoreConnector"
            self._variables["MOONCAKE_CONFIG_PATH"] = self.written(MOONCAKE)
        elif kind == "inside":
            self._name = "LMCacheConnectorV1Dynamic" if HAS_OWN_CLASS else "LMCacheConnectorV1"
            self._variables["LMCACHE_CONFIG_FILE"] = self.written(INSIDE)
        else:
            self._name = "LMCacheMPConnector"
            port = stack.enter_context(lmcache_server(cluster, BLOCK, folder / "server.log"))
            self._extra = {"lmcache.mp.host": "tcp://127.0.0.1", "lmcache.mp.port": port}

    def server_log(self):
        return (self._folder / "server.log").read_text()

    def written(self, settings):
        file = self._folder / f"{len(os.listdir(self._folder))}.yaml"
        file.write_text(json.dumps(settings))
        return str(file)

    def transfer(self, role="kv_both", **extra):
        is_lmcaches = self._name.endswith("Dynamic")
        return {
            "kv_connector": self._name,
            "kv_connector_module_path": OWN_MODULE if is_lmcaches else None,
            "kv_role": role,
            "kv_connector_extra_config": self._extra | extra,
        }

    def engine(self, model, transfer=None, *, variables=None, **arguments):
        # The connectors' sockets lie in a folder whose path must be short.
        sockets = {"VLLM_RPC_BASE_PATH": self._stack.enter_context(TemporaryDirectory())}
        worker = "MooncakeWorker" if self.kind == "mooncake" else "LMCacheWorker"
        with pytest.MonkeyPatch.context() as patch:
            if self.kind == "mooncake":
                patch.syspath_prepend(SHIM)
            return Engine(
                model,
                transfer or self.transfer(),
                variables=self._variables | sockets | (variables or {}),
                worker_cls=f"vllm_third_party.{worker}",
                **arguments,
            )

    def stored(self):
        with self._cluster.client(timeout=60.0) as kv:
            return {key for prefix in ("mc/", "lmc") for key, _ in kv.scan_keys(prefix)}

    def save(self, engine, asked, blocks=BLOCKS, **more):
        """Returns the engine's answer, once it has saved this many new blocks."""
        wanted = len(self.stored()) + blocks
        answer = engine.ask(asked, **more)
        wait_for(lambda: len(self.stored()) >= wanted, "the blocks are not saved", 120.0)
        assert len(self.stored()) == wanted
        return answer

    def saves_nothing(self, engine, act):
        """Returns ``act()``, after checking that only a later request's block is saved."""
        before = self.stored()
        result = act()
        engine.ask(prompt(next(self._sentinels), BLOCK + 1))
        wait_for(lambda: self.stored() > before, "the later block is not saved", 120.0)
        assert len(self.stored() - before) == 1
        return result


@pytest.fixture(scope="module", params=["mooncake", "server", "inside"])
def store(request, etcd, tmp_path_factory):
    """Each test has prompts or weights of its own, since LMCache's server keeps its chunks."""
    if request.param != "mooncake" and version_of("vllm") >= (0, 36):
        pytest.skip("LMCache uses names that vLLM 0.36 lacks")
    with Cluster(1, etcd=etcd) as cluster, ExitStack() as stack:
        yield Store(request.param, cluster, tmp_path_factory.mktemp("store"), stack)


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return vllm_models.tiny(tmp_path_factory.mktemp("old"))


@pytest.fixture(scope="module")
def new(tmp_path_factory):
    return vllm_models.tiny(tmp_path_factory.mktemp("new"), seed=1)


@pytest.fixture(scope="module")
def right(new):
    """Gives the answer of the new weights to a prompt."""
    with Engine(new) as engine:
        yield lambda asked: engine.ask(asked).tokens


def test_a_restart_hits_only_with_the_same_weights_and_settings(store, old, new, right, tmp_path):
    folder, asked = shutil.copytree(old, tmp_path / "model"), prompt(1)
    with store.engine(folder, store.transfer("kv_producer")) as engine:
        first = store.save(engine, asked)
        if store.kind == "mooncake":
            made = engine.do(vllm_patches.made)
            made = {patch.replace("MooncakeStoreConnector.", "connector.") for patch in made}
            assert made == vllm_patches.listed(vllm_patches.OF_THIRD_PARTIES) - {
                vllm_patches.ON_INPUTS
            }
    decoder = store.transfer("kv_consumer", p2pkv={"harmless_settings": ["additional_config.pod"]})
    with store.engine(folder, decoder, max_num_seqs=2, additional_config={"pod": "b"}) as engine:
        assert engine.ask(asked) == (first.tokens, WHOLE)
    with store.engine(folder, hf_overrides={"rms_norm_eps": 0.5}) as engine:
        assert store.save(engine, asked).cached == 0
    shutil.copytree(new, folder, dirs_exist_ok=True)
    with store.engine(folder) as engine:
        assert store.save(engine, asked) == (right(asked), 0)
    assert right(asked) != first.tokens


def test_an_update_changes_the_keys_and_saves_no_blocks_of_mixed_weights(store, old, new, right):
    asked, crossing, cached = prompt(2), prompt(3), prompt(4)

    def through_update(llm):
        """The prompt takes several steps, of which the first has the old weights."""
        llm.llm_engine.add_request("r", crossing, greedy(2))
        core_of(llm).step_fn()
        while not any(each.num_computed_tokens for each in core_of(llm).scheduler.running):
            core_of(llm).step_fn()
        update(llm, new)
        while llm.llm_engine.has_unfinished_requests():
            llm.llm_engine.step()
        end_saves(llm)

    with store.engine(old, max_num_batched_tokens=BLOCK - 1) as engine:
        of_old = store.save(engine, asked).tokens
        store.saves_nothing(engine, lambda: engine.do(through_update))
        assert store.save(engine, asked) == (right(asked), 0)
        assert engine.ask(asked) == (right(asked), WHOLE)
        start = {"prompt_token_ids": cached["prompt_token_ids"][:100]}
        store.save(engine, start, blocks=3)
        engine.do(update, old)
        mixed = store.saves_nothing(engine, lambda: engine.ask(cached, forget=False))
        assert mixed.cached == 3 * BLOCK
        assert engine.ask(asked) == (of_old, WHOLE)


def test_a_request_that_restarts_after_an_update_loads_no_old_blocks(store, old, new, right):
    asked = prompt(11)

    def through_update(llm):
        """Returns the tokens from before the update, and those from after it."""
        llm.llm_engine.add_request("r", asked, greedy(16))
        (request,) = core_of(llm).scheduler.requests.values()
        while request.num_output_tokens < 4:
            llm.llm_engine.step()
        update(llm, new)
        assert llm.reset_prefix_cache(reset_running_requests=True)
        # Mooncake's connector fails if a request resumes in the step that reports its preemption.
        scheduler = core_of(llm).scheduler
        scheduler.set_pause_state(type(scheduler.pause_state).PAUSED_NEW)
        core_of(llm).model_executor.execute_model(scheduler.schedule())
        scheduler.set_pause_state(type(scheduler.pause_state).UNPAUSED)
        before = request.num_output_tokens
        while llm.llm_engine.has_unfinished_requests():
            llm.llm_engine.step()
        end_saves(llm)
        return request.output_token_ids[:before], request.output_token_ids[before:]

    with store.engine(old, async_scheduling=False) as engine:
        store.save(engine, asked)
        before, after = store.saves_nothing(engine, lambda: engine.do(through_update))
    assert after[:8] == right({"prompt_token_ids": asked["prompt_token_ids"] + before})


def test_an_engine_serves_without_the_store_until_its_weights_are_read(store, old, tmp_path):
    folder, asked = shutil.copytree(old, tmp_path / "model"), prompt(5)
    with store.engine(folder) as engine:
        first = store.save(engine, asked)
    os.utime(folder / "model.safetensors")
    with being_read(folder / "model.safetensors") as end, store.engine(folder) as engine:

        def before_and_after():
            assert engine.ask(asked) == (first.tokens, 0)
            assert [engine.ask(prompt(6)).cached for _ in range(2)] == [0, 0]
            end()
            wait_for(lambda: engine.ask(asked) == (first.tokens, WHOLE), "no hit", 120.0)

        store.saves_nothing(engine, before_and_after)


def test_loras_and_salts_keep_requests_apart(store, old, tmp_path):
    folder, asked = vllm_models.lora(tmp_path / "support", seed=0), prompt(7)
    copy, support = shutil.copytree(folder, tmp_path / "copy"), lora_request("support", 1, folder)
    with store.engine(old, **LORA) as engine:
        store.save(engine, asked)
        assert store.save(engine, asked | {"cache_salt": "a"}).cached == 0
        assert engine.ask(asked | {"cache_salt": "a"}).cached == WHOLE
        first = store.save(engine, asked, lora_request=support)
        assert first.cached == 0
        vllm_models.lora(folder, seed=1)
        unknown = store.saves_nothing(engine, lambda: engine.ask(asked, lora_request=support))
        assert unknown.cached == 0
        anew = lora_request("support", 1, folder, load_inplace=True)
        engine.do(lambda llm: llm.llm_engine.add_lora(anew))
        retrained = store.save(engine, asked, lora_request=support)
        assert retrained.cached == 0
        assert retrained.tokens != first.tokens
        assert engine.ask(asked, lora_request=lora_request("other", 2, copy)).cached == WHOLE


def test_images_that_vllm_does_not_hash_are_identified_by_their_content(store, tmp_path):
    llava = vllm_models.llava(tmp_path)
    numbering = PICTURES | {"enable_prefix_caching": False, "mm_processor_cache_gb": 0}
    with store.engine(llava, **numbering) as engine:
        red = store.save(engine, question("red"), blocks=4)
    with store.engine(llava, **numbering) as engine:
        blue = store.save(engine, question("blue"), blocks=3)
        assert engine.ask(question("red")) == (red.tokens, 4 * BLOCK)
    assert blue.cached == BLOCK
    assert blue.tokens != red.tokens


def embeddings(seed):
    import torch

    numbers = torch.Generator().manual_seed(seed)
    return {"prompt_embeds": torch.randn(200, vllm_models.SIZES["hidden_size"], generator=numbers)}


@only("server", "inside")  # Mooncake's connector asserts that a prompt has token ids.
def test_different_prompt_embeddings_share_nothing(store, old):
    with store.engine(old, enable_prompt_embeds=True) as engine:
        first = store.saves_nothing(engine, lambda: engine.ask(embeddings(0)))
        second = engine.ask(embeddings(1))
    assert second.cached == 0
    assert second.tokens != first.tokens


def test_ranks_of_a_multi_connector_agree_and_other_sizes_share_nothing(store, old):
    asked, ranks = prompt(8), {"tensor_parallel_size": 2, "distributed_executor_backend": "mp"}
    with store.engine(old, members(store.transfer()), **ranks) as engine:
        first = store.save(engine, asked, blocks=2 * BLOCKS)
        assert engine.ask(asked) == (first.tokens, WHOLE)
    with store.engine(old) as engine:
        assert store.save(engine, asked) == once(old, None, asked)


def test_a_decode_engine_saves_nothing_that_builds_on_a_prefill_of_other_weights(
    store, old, new, right, tmp_path
):
    handover, asked = neighbour("Handover", folder=str(tmp_path)), prompt(14)
    with Engine(old, handover) as prefill:
        _, parameters = with_parameters(prefill, asked, {"do_remote_decode": True}, 1)
    with store.engine(new, members(handover, store.transfer())) as decode:

        def two_turns():
            output, _ = with_parameters(decode, asked, parameters, 2 * BLOCK)
            next_turn = as_prompt(asked["prompt_token_ids"] + output + tokens(15, BLOCK))
            assert decode.ask(next_turn, forget=False).cached > WHOLE

        store.saves_nothing(decode, two_turns)
        assert store.save(decode, asked) == (right(asked), 0)


def test_an_engine_without_the_plugin_shares_nothing(store, old):
    before = store.stored()
    with store.engine(old, variables={"VLLM_PLUGINS": ""}) as engine:
        assert [engine.ask(prompt(9)).cached for _ in range(2)] == [0, 0]
        if store.kind == "server":
            wait_for(lambda: "have no fingerprint" in store.server_log(), "no warning", 120.0)
        else:
            wait_for(lambda: "lack the engine's fingerprint" in engine.log(), "no warning", 120.0)
    assert store.stored() == before


@only("inside")
def test_lmcache_without_p2pkv_is_left_alone(store, old):
    local = {"chunk_size": BLOCK, "local_cpu": True, "max_local_cpu_size": 0.1}
    with store.engine(old, variables={"LMCACHE_CONFIG_FILE": store.written(local)}) as engine:
        assert [engine.ask(prompt(10)).cached for _ in range(2)] == [0, WHOLE]
        assert "p2pkv: " not in engine.log()
        assert not any(name.startswith("LMCache") for name in engine.do(vllm_patches.made))


@only("server")
def test_an_engine_keeps_its_salts_if_its_server_does_not_use_p2pkv(store, old, tmp_path):
    asked = prompt(12) | {"cache_salt": "team-a"}
    with lmcache_server(None, BLOCK, tmp_path / "server.log") as port:
        transfer = store.transfer(**{"lmcache.mp.port": port})
        with store.engine(old, transfer, variables={"VLLM_PLUGINS": ""}) as engine:
            wait_for(lambda: engine.ask(asked).cached == WHOLE, "nothing is saved", 120.0)
        with store.engine(old, transfer) as engine:
            assert engine.ask(asked).cached == WHOLE
            assert "p2pkv: " not in engine.log()


@only("server")
def test_the_keys_have_the_fingerprint_if_another_plugin_replaces_the_factory(store, old, new):
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    create, asked = KVConnectorFactory.create_connector, prompt(13)
    replaced = staticmethod(lambda *arguments, **keywords: create(*arguments, **keywords))
    with mock.patch.object(KVConnectorFactory, "create_connector", replaced):
        for model in (old, new):
            with store.engine(model) as engine:
                assert store.save(engine, asked).cached == 0


def test_mooncakes_store_for_encoder_outputs_shares_nothing(etcd, tmp_path):
    making = """
from vllm.distributed.ec_transfer.ec_connector.mooncake_store_embedding import store_client
store = store_client.create_mooncake_embedding_store_client().store"""
    assert_it_shares_nothing(etcd, tmp_path, making)
