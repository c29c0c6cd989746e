"""The commands of docs/disaggregated-prefill.md, with the real NIXL and vLLM's real router.

"Right" is the answer of transformers, which computes everything itself. The last test steps its
engines by hand, and compares with an engine that has no connector.
"""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest
import vllm_failed_handovers
from clusters import Cluster
from test_vllm import free_ports
from vllm_forks import Engine, connector, members, prompt, stored_blocks
from vllm_servers import BLOCK, CPU_FLAGS, Server, cached_tokens, environment_for_vllm, serving
from vllm_traffic import differences, held_blocks, serve

from p2pkv import Client
from p2pkv.adapters.vllm.scheduler.saves.proofs import PROOF_PARAM, HandoverProof
from p2pkv.testing.waiting import wait_for

pytestmark = pytest.mark.timeout(1800)

PAGE = Path(__file__).parents[2] / "docs" / "disaggregated-prefill.md"
PORTS = "8000", "8100", "8200", "5600", "5601", "29000"
PROMPT_BLOCKS, OUTPUT_BLOCKS = 3, 4
PROMPT_TOKENS, ANSWER_TOKENS = PROMPT_BLOCKS * BLOCK + 10, OUTPUT_BLOCKS * BLOCK
TURN_BLOCKS = PROMPT_BLOCKS + OUTPUT_BLOCKS
LOADED = "vllm:p2pkv_loaded_blocks_total"
OVER_LOOPBACK = {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}


class Commands(NamedTuple):
    """The page's commands in their order. scripts/test-engines has done what the first does."""

    install: str
    store: str
    prefill: str
    decode: str
    router: str
    request: str
    prefill_without_nixl: str
    decode_without_nixl: str


class Fleet(NamedTuple):
    prefill: Server
    decode: Server
    router: Server
    state_home: Path

    def client(self, timeout):
        """Connects to the cluster that ``p2pkv up`` has started."""
        with mock.patch.dict(os.environ, XDG_STATE_HOME=str(self.state_home)):
            return Client(timeout=timeout)

    def blocks(self):
        return len(stored_blocks(self))

    def wait_for_blocks(self, count):
        wait_for(lambda: self.blocks() >= count, f"the store has fewer than {count} blocks", 60)


class Reader:
    """Follows the page, but on free ports, with less memory, and with vLLM's flags for a CPU."""

    def __init__(self, model, folder):
        self._folder = folder
        self._ports = dict(zip(PORTS, map(str, free_ports(len(PORTS))), strict=True))
        text = re.sub(
            r"\d+", lambda number: self._ports.get(number[0], number[0]), PAGE.read_text()
        )
        text = text.replace("--memory 4GiB", "--memory 128MiB")
        text = text.replace('serve "$MODEL"', " ".join(['serve "$MODEL"', *CPU_FLAGS]))
        self.commands = Commands(*re.findall(r"```sh\n(.*?)\n```", text, re.DOTALL))
        self._variables = environment_for_vllm(folder)
        self._variables |= {
            "MODEL": str(model),
            "PATH": f"{Path(sys.executable).parent}:{self._variables['PATH']}",
            "XDG_STATE_HOME": str(folder),
            "no_proxy": "127.0.0.1",
            "TORCH_COMPILE_DISABLE": "1",
            **OVER_LOOPBACK,
            # The engines wait for a slow machine, and load even where computing would be faster.
            "P2PKV_LOOKUP_TIMEOUT_S": "30",
            "P2PKV_TRANSFER_TIMEOUT_S": "30",
            "P2PKV_COMPUTE_BYTES_PER_S": "0",
        }

    def run(self, command):
        done = subprocess.run(
            ["bash", "-c", command], env=self._variables, stdout=subprocess.PIPE, timeout=600
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    @contextmanager
    def serving(self, prefill, decode):
        """Starts the store, the engines with these commands, and the router."""
        with ExitStack() as stack:
            self.run(self.commands.store)
            stack.callback(self.run, "p2pkv down")
            servers = []
            for command, usual in (
                (prefill, "8100"),
                (decode, "8200"),
                (self.commands.router, "8000"),
            ):
                port = self._ports[usual]
                log = self._folder / f"{port}.log"
                server = serving(["bash", "-c", command], port, log, self._variables)
                servers.append(stack.enter_context(server))
            for server in servers:
                server.wait_started()
            fleet = Fleet(*servers, self._folder)
            assert fingerprint(fleet.prefill) == fingerprint(fleet.decode)
            yield fleet


def fingerprint(engine):
    def logged():
        return re.search(r"p2pkv: fingerprint (\w+) is on record", engine.log.read_text())

    wait_for(logged, "an engine logs no fingerprint", 300)
    return logged()[1]


@pytest.fixture(scope="module")
def reader(model, tmp_path_factory):
    return Reader(model, tmp_path_factory.mktemp("page"))


@pytest.fixture(scope="module")
def right(model):
    """A function that returns the right answer to the tokens of a prompt."""
    import torch
    import transformers

    llama = transformers.LlamaForCausalLM.from_pretrained(model)

    def answer(tokens, length):
        output = llama.generate(
            torch.tensor([tokens]), max_new_tokens=length, do_sample=False, eos_token_id=None
        )
        return output[0, len(tokens) :].tolist()

    return answer


def complete(server, tokens, length, **more):
    body = {"prompt": tokens, "max_tokens": length, "temperature": 0, "ignore_eos": True}
    return server.post("/v1/completions", body | {"return_token_ids": True} | more)


def tokens_of(response):
    return response["choices"][0]["token_ids"]


def first_turn(seed):
    return prompt(seed, PROMPT_TOKENS)["prompt_token_ids"]


def converse(fleet, right, seed):
    """Checks that the answer of the decode engine serves the next turn on the prefill engine."""
    first, before = first_turn(seed), fleet.blocks()
    answer = tokens_of(complete(fleet.router, first, ANSWER_TOKENS))
    assert answer == right(first, ANSWER_TOKENS)
    fleet.wait_for_blocks(before + TURN_BLOCKS)
    second = [*first, *answer, 2, 3]
    response = complete(fleet.router, second, 8)
    assert cached_tokens(response) == TURN_BLOCKS * BLOCK
    assert tokens_of(response) == right(second, 8)


def unchanged(handover):
    return handover


def of_unknown_origin(handover):
    return {key: value for key, value in handover.items() if key != PROOF_PARAM}


def from_other_weights(handover):
    proof = HandoverProof.parse(handover[PROOF_PARAM])
    return handover | {PROOF_PARAM: str(proof._replace(source="other", fingerprint="0" * 16))}


def failing(handover):
    """NIXL refuses the prefill engine, since it has another name than this."""
    return handover | {"remote_engine_id": "other"}


@pytest.fixture(scope="class")
def fleet(reader):
    with reader.serving(reader.commands.prefill, reader.commands.decode) as fleet:
        yield fleet


class TestBesideNixl:
    def test_the_decode_engines_output_is_a_hit_in_the_next_turn(self, fleet, right):
        converse(fleet, right, seed=1)
        transfers = "vllm:nixl_bytes_transferred_count"
        wait_for(lambda: fleet.decode.metric(transfers) >= 2, "NIXL has not moved both turns", 120)
        assert fleet.decode.metric(LOADED) == 0

    @pytest.mark.parametrize(
        ("seed", "change", "saved"),
        [
            (2, unchanged, OUTPUT_BLOCKS),
            (3, of_unknown_origin, 0),
            (4, from_other_weights, 0),
            (5, failing, 0),
        ],
    )
    def test_only_a_successful_handover_from_the_same_weights_is_saved(
        self, fleet, right, seed, change, saved
    ):
        """The test is the proxy here, and changes what the prefill engine tells the other."""
        first, before = first_turn(seed), fleet.blocks()
        prefilled = complete(fleet.prefill, first, 1, kv_transfer_params={"do_remote_decode": True})
        handover = change(prefilled["kv_transfer_params"])
        decoded = complete(fleet.decode, first, ANSWER_TOKENS, kv_transfer_params=handover)
        assert tokens_of(decoded) == right(first, ANSWER_TOKENS)
        fleet.wait_for_blocks(before + PROMPT_BLOCKS + saved)
        # Once a later answer is in the store, this one would be there too.
        converse(fleet, right, seed + 100)
        assert fleet.blocks() == before + PROMPT_BLOCKS + saved + TURN_BLOCKS

    def test_the_manuals_example_request_succeeds(self, fleet, reader):
        """This comes last, since the others count blocks, and it does not wait for its own."""
        assert json.loads(reader.run(reader.commands.request))["usage"]["completion_tokens"] > 0


def test_without_nixl_the_store_hands_over_both_prompt_and_output(reader, right):
    commands = reader.commands
    with reader.serving(commands.prefill_without_nixl, commands.decode_without_nixl) as fleet:
        converse(fleet, right, seed=1)
        wait_for(lambda: fleet.decode.metric(LOADED) == PROMPT_BLOCKS, "nothing is loaded", 120)


def test_a_saturated_exclusive_caching_engine_recovers_from_concurrent_transfer_failures(
    etcd, model
):
    """The prefill engine exits before the decode engine has fetched its prompts."""
    cache_blocks, tokens = 112, 28 * BLOCK + 10
    prompts = [prompt(100 + seed, tokens)["prompt_token_ids"] for seed in range(6)]

    def engine(role, **arguments):
        nixl, (port,) = {"kv_connector": "NixlConnector", "kv_role": role}, free_ports(1)
        variables = OVER_LOOPBACK | {"VLLM_NIXL_SIDE_CHANNEL_PORT": str(port)}
        return Engine(model, members(nixl, connector(cluster)), variables=variables, **arguments)

    with Engine(model) as plain:
        right = plain.do(serve, prompts, None, 12).answers
    with Cluster(1, etcd=etcd, memory_limit_bytes=cache_blocks * BLOCK * 1024 * 9 // 8) as cluster:
        with engine("kv_producer") as prefill:
            handovers = prefill.do(vllm_failed_handovers.prefill, prompts)
        with engine("kv_consumer", num_gpu_blocks_override=cache_blocks, max_num_seqs=8) as decode:
            # These fit into the engine's cache and the node together, and into neither alone.
            for seed in [*range(11)] * 4:
                decode.ask(prompt(seed, 14 * BLOCK + 10), forget=False)
            outcome = decode.do(vllm_failed_handovers.decode, prompts, handovers, 12)
            assert outcome.was_exclusive
            assert (outcome.failed_together, outcome.queued) == (3, 3)
            assert [len(answer.tokens) for answer in outcome.answers] == [12] * len(prompts)
            assert differences(outcome.answers, right, 0.01) == []
            assert decode.do(held_blocks) == 0
            wait_for(
                lambda: not decode.do(vllm_failed_handovers.records),
                "the connector forgets the requests",
            )
            assert not re.search(r"ERROR .* p2pkv: ", decode.log())
