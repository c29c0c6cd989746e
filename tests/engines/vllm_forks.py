"""vLLM engines that start within seconds, for tests that need many of them.

One process imports vLLM, and each engine is a fork of it. A test sends functions to an engine,
which get its ``LLM``.
"""

import multiprocessing
import os
import random
import sys
import tempfile
import time
import traceback
from functools import cache
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import vllm_mixture
from vllm_async import require_async_scheduling
from vllm_process import ANSWER_TIMEOUT_S, ENVIRONMENT, START_TIMEOUT_S

BLOCK = 32
PROMPT_TOKENS = 200
WHOLE = PROMPT_TOKENS // BLOCK * BLOCK
"""The tokens of a prompt that can be loaded."""
ARGUMENTS = {
    "enforce_eager": True,
    "max_model_len": 1024,
    "max_num_seqs": 4,
    "dtype": "float32",
    "block_size": BLOCK,
    "skip_tokenizer_init": True,
    "kv_cache_memory_bytes": 16 << 20,
    "distributed_executor_backend": "uni",
    "disable_log_stats": False,
}
TWO_STAGES = {
    "pipeline_parallel_size": 2,
    "distributed_executor_backend": "mp",
    "worker_cls": "vllm_stand_ins.PipelineStage",
    "async_scheduling": False,  # vLLM's model runner for CPUs does not support it with stages.
}


@cache
def forks():
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["vllm_stand_ins"])
    variables = ENVIRONMENT | {
        "PYTHONPATH": os.pathsep.join([str(Path(__file__).parent), os.getenv("PYTHONPATH", "")]),
        "VLLM_TARGET_DEVICE": "cpu",
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
        "VLLM_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
        "TORCH_COMPILE_DISABLE": "1",
    }
    with mock.patch.dict(os.environ, variables):
        os.environ.pop("VLLM_CPU_KVCACHE_SPACE")
        from multiprocessing import forkserver

        forkserver.ensure_running()
    return context


class Failed(Exception):
    """The engine has raised something."""


class Answer(NamedTuple):
    tokens: list[int]
    cached: int
    """The tokens of the prompt that were not computed."""


class Engine:
    """Raises Failed if vLLM does not start. ``variables`` are added to its environment."""

    def __init__(self, model, transfer=None, *, variables=None, **arguments):
        is_recurrent = vllm_mixture.has_recurrent_layers(model)
        self._log = tempfile.NamedTemporaryFile("w+")  # noqa: SIM115 - closed with the engine
        self._pipe, theirs = multiprocessing.Pipe()
        arguments = ARGUMENTS | {"model": str(model), "kv_transfer_config": transfer} | arguments
        self._process = forks().Process(
            target=_serve, args=(theirs, self._log.name, variables or {}, arguments, is_recurrent)
        )
        self._process.start()
        theirs.close()
        try:
            self._result(START_TIMEOUT_S)
        except BaseException as error:
            print(self.log()[-8000:])
            self.close()
            vllm_mixture.skip_refused_feature(error)
            raise

    def do(self, function, *arguments):
        """Returns ``function(llm, *arguments)``, run in the engine's process."""
        import cloudpickle

        self._pipe.send_bytes(cloudpickle.dumps((function, arguments)))
        return self._result(ANSWER_TIMEOUT_S)

    def _result(self, timeout_s):
        assert self._pipe.poll(timeout_s), f"the engine does not answer\n{self.log()[-8000:]}"
        fine, result = self._pipe.recv()
        if not fine:
            raise Failed(result)
        return result

    def ask(self, asked, *, forget=True, tokens=8, **more):
        """Generates, without the engine's own cache if ``forget``, and waits for the saves."""
        if forget:
            assert self.do(clear_own_caches)
        (answer,) = self.do(lambda llm: generate(llm, [asked], tokens, **more))
        self.do(end_saves)
        return answer

    def log(self):
        return Path(self._log.name).read_text()

    def close(self):
        self._pipe.close()
        self._process.join(60)
        self._process.kill()
        self._process.join()
        self._process.close()
        self._log.close()

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        if kind is not None:
            print(self.log()[-8000:])
        self.close()


def once(model, transfer, asked, **arguments):
    """Returns the answer of a new engine."""
    with Engine(model, transfer, **arguments) as engine:
        return engine.ask(asked)


def prompt(seed=0, tokens=PROMPT_TOKENS):
    return {"prompt_token_ids": random.Random(seed).choices(range(2, 500), k=tokens)}


def _options(cluster, options):
    """The engine waits for a slow machine, and loads even where computing would be faster."""
    patient = {"lookup_timeout_s": 30, "transfer_timeout_s": 30, "compute_bytes_per_s": 0}
    patient["unsized_timeout_s"] = 30
    where = {"cluster": cluster.name, "etcd_endpoints": list(cluster.etcd.endpoints)}
    return where | {"connect_timeout_s": 60, "cache": patient} | options


def connector(cluster, **options):
    """Returns a ``kv_transfer_config`` that names the connector, and not its module."""
    return {
        "kv_connector": "P2PKVConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": _options(cluster, options),
    }


def encoder(cluster, role="ec_both", **options):
    """Returns an ``ec_transfer_config`` that names the encoder's connector, and not its module."""
    return {
        "ec_connector": "P2PKVEncoderConnector",
        "ec_role": role,
        "ec_connector_extra_config": _options(cluster, {"wait_s": 60} | options),
    }


def tier(cluster, **options):
    """Returns a ``kv_transfer_config`` with the tier below vLLM's offload to host memory."""
    ours = {"type": "P2PKVTier", "module_path": "p2pkv.adapters.vllm"}
    return {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {
            "spec_name": "HostOffloadingSpec",
            "spec_module_path": "vllm_stand_ins",
            "cpu_bytes_to_use": 8 << 20,
            "secondary_tiers": [ours | _options(cluster, options)],
        },
    }


def members(*connectors):
    """Returns a ``kv_transfer_config`` with a MultiConnector."""
    return {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"connectors": list(connectors)},
    }


def stored(cluster):
    """Returns the keys of all blocks."""
    with cluster.client(timeout=60.0) as kv:
        return {key for key, _ in kv.scan_keys("kv:")}


def stored_blocks(cluster):
    """Returns the hashes of all blocks, each of which may be stored as several values."""
    return {key.rpartition(b"}")[2].rpartition(b".")[2] for key in stored(cluster)}


def shard_of(key):
    """Returns the shard in the key of a block that its writer has placed."""
    return int(key.partition(b"}")[2].partition(b".")[0])


def replace_values(cluster, change, keys):
    with cluster.client(timeout=60.0) as kv:
        values = {key: change(kv[key]) for key in keys}
        kv.batch_delete(list(values))
        kv.batch_put(values)


# -- in an engine's process


def _serve(pipe, log, variables, arguments, is_recurrent):
    import cloudpickle
    import vllm.config

    with open(log, "ab") as file:
        os.dup2(file.fileno(), 1), os.dup2(file.fileno(), 2)
    os.environ.update(variables)
    if is_recurrent:
        vllm_mixture.fit_recurrent_operators()
    if arguments.get("async_scheduling", True):
        require_async_scheduling()
    if "LMCache" in str(arguments["kv_transfer_config"]):
        from p2pkv.testing.vllm_cpu import make_llvmlite_plain

        make_llvmlite_plain()
    if events := arguments.get("kv_events_config"):
        arguments["kv_events_config"] = vllm.config.KVEventsConfig(**events)
    if encoders := arguments.get("ec_transfer_config"):
        arguments["ec_transfer_config"] = vllm.config.ECTransferConfig(**encoders)
    llm, function, given = None, None, ()
    while True:
        try:
            if function is None:
                llm = vllm.LLM(**arguments)
            outcome = True, function and function(llm, *given)
        except Exception as error:
            traceback.print_exc()
            outcome = False, f"{type(error).__name__}: {error}"
        sys.stdout.flush()
        pipe.send(outcome)
        try:
            function, given = cloudpickle.loads(pipe.recv_bytes())
        except EOFError:
            break
    if llm is not None:
        llm.llm_engine.engine_core.shutdown()
    os._exit(0)


def core_of(llm):
    return llm.llm_engine.engine_core.engine_core


def greedy(tokens):
    from vllm import SamplingParams

    return SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True, detokenize=False)


def generate(llm, prompts, tokens=8, **more):
    outputs = llm.generate(prompts, greedy(tokens), use_tqdm=False, **more)
    return [Answer(list(o.outputs[0].token_ids), o.num_cached_tokens or 0) for o in outputs]


def end_saves(llm):
    """Steps while the connector has work, as a server does by itself."""
    core = core_of(llm)
    while core.scheduler.has_requests() or core.batch_queue:
        core.step_fn()
        time.sleep(0.002)


def clear_own_caches(llm):
    """Clears vLLM's prefix cache, and the host memory above the tier. The store stays."""
    offloads = core_of(llm).vllm_config.kv_transfer_config
    offloads = offloads is not None and offloads.kv_connector == "OffloadingConnector"
    return llm.reset_prefix_cache(reset_connector=offloads)


def update(llm, folder):
    llm.collective_rpc("reload_weights", kwargs={"weights_path": str(folder)})
