"""Real vLLM engines save what a later prompt can use, and little else."""

from unittest import mock

import pytest
import vllm_models
from clusters import Cluster
from vllm_forks import (
    BLOCK,
    WHOLE,
    Engine,
    connector,
    core_of,
    end_saves,
    generate,
    greedy,
    members,
    prompt,
    stored,
    stored_blocks,
    update,
)

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def cluster(etcd):
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    return vllm_models.tiny(tmp_path_factory.mktemp("llama"))


def tokens(seed, count):
    return prompt(seed, count)["prompt_token_ids"]


def as_prompt(ids):
    return {"prompt_token_ids": ids}


def with_parameters(engine, asked, parameters, count=8):
    """Returns the answer, and the ``kv_transfer_params`` that come with it."""

    def run(llm):
        sampling = greedy(count)
        sampling.extra_args = {"kv_transfer_params": parameters}
        (output,) = llm.generate([asked], sampling, use_tqdm=False)
        end_saves(llm)
        return list(output.outputs[0].token_ids), output.kv_transfer_params

    return engine.do(run)


def test_windows_are_saved_only_where_a_later_prompt_can_continue(tmp_path, cluster):
    model = vllm_models.tiny(tmp_path, "Ministral", head_dim=32, **vllm_models.SLIDING)
    system = tokens(0, 10 * BLOCK + 5)
    first, second, third = (system + tokens(seed, 5 * BLOCK) for seed in (1, 2, 3))
    with Engine(model, connector(cluster, shards_per_block=1)) as engine:
        answer = engine.ask(as_prompt(first), tokens=4 * BLOCK).tokens
        assert len(stored(cluster)) == 19 + 3 + 2
        asked = [first, first + answer + tokens(4, 9), second, third]
        got = [engine.ask(as_prompt(ids)) for ids in asked]
    assert [each.cached // BLOCK for each in got] == [15, 19, 0, 10]
    with Engine(model) as plain:
        assert [plain.ask(as_prompt(ids)).tokens for ids in asked] == [a.tokens for a in got]


def test_a_request_is_looked_up_before_the_scheduler_has_it(llama, cluster):
    def arrive(llm, asked):
        core = llm.llm_engine.engine_core.engine_core
        add, seen = core.add_request, []

        def add_later(request, *arguments):
            seen.append(core.scheduler.connector._arriving[request].in_flight.question.own_tokens)
            return add(request, *arguments)

        core.add_request = add_later
        (output,) = llm.generate([as_prompt(asked)], greedy(1), use_tqdm=False)
        return seen, output.num_cached_tokens

    first = tokens(0, 5 * BLOCK + 1)
    with Engine(llama, connector(cluster)) as engine:
        engine.ask(as_prompt(first))
        assert engine.do(arrive, first + tokens(1, 3 * BLOCK)) == ([5 * BLOCK], 5 * BLOCK)


def test_output_that_ends_with_an_abort_is_loaded_by_another_engine(tmp_path, cluster):
    def answer_until_stopped(llm, asked, length):
        wanted, answer = greedy(length + 2 * BLOCK), []
        llm.llm_engine.add_request("r", as_prompt(asked), wanted)
        while len(asked + answer) < length:
            for output in llm.llm_engine.step():
                answer = list(output.outputs[0].token_ids)
        llm.llm_engine.abort_request(["r"])  # vLLM does so for a stop string.
        end_saves(llm)
        return as_prompt(asked + answer + tokens(9, 5))

    model = vllm_models.tiny(tmp_path, "Ministral", head_dim=32, **vllm_models.SLIDING)
    with Engine(model, connector(cluster)) as first, Engine(model, connector(cluster)) as other:
        # At the abort, a step that computes the last token is already in flight.
        lengths = 5 * BLOCK + 1, 6 * BLOCK - 1, 6 * BLOCK
        turns = [first.do(answer_until_stopped, tokens(n, 40), n) for n in lengths]
        got = list(map(other.ask, turns))
    assert [each.cached for each in got] == [5 * BLOCK, 5 * BLOCK, 6 * BLOCK]
    with Engine(model) as plain:
        assert [plain.ask(turn).tokens for turn in turns] == [each.tokens for each in got]


def test_output_is_not_saved_while_later_turns_omit_it(llama, cluster):
    with Engine(llama, connector(cluster)) as engine:
        first = tokens(0, 3 * BLOCK + 5)
        engine.ask(as_prompt(first), tokens=3 * BLOCK)
        assert len(stored_blocks(cluster)) == 6
        second = first + tokens(1, 2 * BLOCK)
        answer = engine.ask(as_prompt(second), tokens=3 * BLOCK).tokens
        assert len(stored_blocks(cluster)) == 6 + 2
        third = second + answer + tokens(2, BLOCK)
        answer = engine.ask(as_prompt(third), tokens=3 * BLOCK).tokens
        assert engine.ask(as_prompt(third + answer)).cached == 12 * BLOCK


def test_max_offload_tokens_limits_the_saved_blocks(llama, cluster):
    with Engine(llama, connector(cluster)) as engine:
        for seed, (limit, found) in enumerate([(0, 0), (70, 64), (None, WHOLE)]):
            with_parameters(engine, prompt(seed), {"max_offload_tokens": limit})
            assert engine.ask(prompt(seed)).cached == found


def neighbour(name, **options):
    return {
        "kv_connector": name,
        "kv_connector_module_path": "vllm_neighbours",
        "kv_role": "kv_both",
        "kv_connector_extra_config": options,
    }


def offloading():
    options = {"cpu_bytes_to_use": 8 << 20}
    return {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": options,
    }


def test_blocks_after_an_offloaded_prefix_are_saved_unless_the_weights_have_changed(
    llama, cluster, tmp_path
):
    def conversation(seed):
        return as_prompt(tokens(0, 3 * BLOCK) + tokens(seed, 3 * BLOCK + 1))

    transfer = members(offloading(), connector(cluster))
    with Engine(llama, transfer, worker_cls="vllm_neighbours.WorkerThatOffloads") as engine:
        engine.ask(conversation(1))
        assert engine.ask(conversation(2)).cached == 3 * BLOCK
        assert len(stored_blocks(cluster)) == 9
        engine.do(update, vllm_models.tiny(tmp_path, seed=1))
        before = stored(cluster)
        assert engine.ask(conversation(3)).cached == 3 * BLOCK, "of the old weights"
        assert stored(cluster) == before


def test_offloading_does_not_store_blocks_that_a_load_has_overwritten(llama, cluster):
    def overwrite(llm, first, loaded):
        """Offloading has room for ``first`` only once that has ended. A load then takes its blocks,
        and completes before the next step."""
        from vllm.distributed.kv_transfer import get_kv_transfer_group

        scheduler, engine = core_of(llm).scheduler, llm.llm_engine
        theirs, ours = scheduler.connector.sub_connectors
        offloaded = theirs.connector_scheduler.manager
        with mock.patch.object(offloaded, "prepare_store", return_value=None):
            generate(llm, [loaded])
            end_saves(llm)
            assert llm.reset_prefix_cache()
            with mock.patch.object(ours._scheduler._context, "writes", False):
                (right,) = generate(llm, [first])
        engine.add_request("loaded", loaded, greedy(1))
        engine.step()
        assert [r.status.name for r in scheduler.requests.values()] == ["WAITING_FOR_REMOTE_KVS"]
        assert get_kv_transfer_group().sub_connectors[1]._worker.settle(60)
        while engine.has_unfinished_requests():
            engine.step()
        end_saves(llm)
        return right.tokens

    first, loaded = prompt(1, 7 * BLOCK + 1), prompt(2, 7 * BLOCK + 1)
    small = {"num_gpu_blocks_override": 10, "max_model_len": 8 * BLOCK, "async_scheduling": False}
    transfer = members(offloading(), connector(cluster, lookup_wait_s=60))
    worker = {"worker_cls": "vllm_neighbours.WorkerThatOffloads"}
    with Engine(llama, transfer, **small, **worker) as engine:
        right = engine.do(overwrite, first, loaded)
        assert engine.ask(first).tokens == right
        assert engine.do(
            lambda llm: core_of(llm).scheduler.connector.sub_connectors[1]._must_order_loads()
        )


@pytest.mark.parametrize("is_named", [True, False])
def test_a_warning_is_logged_if_kv_offloading_size_replaces_the_connector(llama, cluster, is_named):
    flags = {"kv_offloading_size": 0.01, "worker_cls": "vllm_neighbours.WorkerThatOffloads"}
    # The manual's command has no options. Since 0.36, the offloading itself refuses ours.
    named = connector(cluster) | {"kv_connector_extra_config": {}}
    with Engine(llama, named if is_named else None, **flags) as engine:
        assert ("remove --kv-offloading-size" in engine.log()) == is_named


def test_a_handover_is_saved_only_if_it_has_come_from_the_same_weights(llama, cluster, tmp_path):
    transfer = members(neighbour("Handover", folder=str(tmp_path)), connector(cluster))

    def next_turn_finds(seed, change=lambda parameters: parameters):
        _, parameters = with_parameters(prefill, prompt(seed), {"do_remote_decode": True}, 1)
        answer, _ = with_parameters(decode, prompt(seed), change(parameters), 2 * BLOCK)
        return decode.ask(as_prompt(prompt(seed)["prompt_token_ids"] + answer)).cached

    with Engine(llama, transfer) as prefill, Engine(llama, transfer) as decode:
        assert next_turn_finds(0) == WHOLE + 2 * BLOCK
        assert next_turn_finds(1, lambda given: given | {"p2pkv_origin": None}) == WHOLE
        assert next_turn_finds(2, lambda given: given | {"fails": True}) == WHOLE
        prefill.do(update, vllm_models.tiny(tmp_path / "other", seed=1))
        assert next_turn_finds(3) == 0


def test_a_handover_without_a_proof_stops_saves_only_until_it_is_evicted(llama, cluster, tmp_path):
    transfer = members(neighbour("Handover", folder=str(tmp_path)), connector(cluster))

    def saves_output(system, seed, **changes):
        asked = as_prompt(tokens(system, 100) + tokens(seed, 100))
        _, parameters = with_parameters(prefill, asked, {"do_remote_decode": True}, 1)
        before = stored(cluster)
        with_parameters(decode, asked, parameters | changes, 2 * BLOCK)
        return stored(cluster) > before

    small = {"num_gpu_blocks_override": 20, "max_model_len": 512}
    with Engine(llama, transfer) as prefill, Engine(llama, transfer, **small) as decode:
        assert not saves_output(0, 10, p2pkv_origin=None)
        assert not saves_output(0, 11)
        assert all(saves_output(system, 12) for system in (1, 2, 3))
        assert saves_output(0, 13)
        assert saves_output(0, 14)
