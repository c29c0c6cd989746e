"""An SGLang engine in a process of its own, on a CPU.

Importing SGLang takes far longer than starting a tiny engine, and an engine has three processes.
So one fork server imports it, and all these processes are forked.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import itertools
import json
import math
import multiprocessing
import os
import re
import secrets
import sys
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple
from unittest import mock

import patch_scanner
from clusters import Cluster
from containers import item_counts
from sglang_failed_loads import HeldLoads
from sglang_pages import PAGE, backend, hashes, with_stand_ins
from vllm_models import tiny

from p2pkv.adapters.sglang.wrapping import precede
from p2pkv.testing.waiting import wait_for

ON_A_CPU = {
    "device": "cpu",
    "dtype": "float32",
    "attention_backend": "torch_native",
    "sampling_backend": "pytorch",
    "mem_fraction_static": 0.7,
    "max_total_tokens": 4096,
    "context_length": 1024,
    "page_size": PAGE,
    "skip_tokenizer_init": True,
    "log_level": "info",
    "sleep_on_idle": True,
}
"""max_total_tokens bounds the cache. A small fraction fails if other processes grow meanwhile."""
HICACHE = {
    "enable_hierarchical_cache": True,
    "hicache_io_backend": "direct",
    "hicache_ratio": 2.0,
    "hicache_mem_layout": "page_first_direct",
    "hicache_write_policy": "write_through",
    "hicache_storage_prefetch_policy": "wait_complete",
}
ENVIRONMENT = {
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_MAMBA_CONV_DTYPE": "float32",
    "HF_HUB_OFFLINE": "1",
    "TORCH_COMPILE_DISABLE": "1",
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "SGLANG_HOST_IP": "127.0.0.1",
}
HICACHE_PAGE = Path(__file__).parents[2] / "docs/sglang-hicache.md"
PRELOADED = ["sglang.srt.entrypoints.engine", "sglang.srt.models.registry"]


def with_p2pkv(cluster: Cluster, zero_copy: bool = True, **options: Any) -> dict[str, Any]:
    """Returns the arguments of an engine that stores its pages in the cluster."""
    extra = backend(cluster, zero_copy, **options) | {"prefetch_threshold": PAGE}
    return HICACHE | {
        "hicache_storage_backend": "dynamic",
        "hicache_storage_backend_extra_config": json.dumps(extra),
    }


def as_in_the_manual(cluster: Cluster, **options: Any) -> dict[str, Any]:
    """Returns the arguments of the manual's HiCache command, and those that a CPU needs."""
    sys.path.append(str(Path(__file__).parents[2] / "benchmarks"))
    from lib.contest.busy_sglang.manual import BACKEND_CONFIG, options_in

    taught = options_in(HICACHE_PAGE.read_text().split("```")[1])
    del taught["model_path"]
    extra = taught[BACKEND_CONFIG] | {"p2pkv": backend(cluster, **options)["p2pkv"]}
    on_a_cpu = {name: HICACHE[name] for name in ("hicache_io_backend", "hicache_mem_layout")}
    return taught | on_a_cpu | {BACKEND_CONFIG: json.dumps(extra)}


def forked(target: Any, *arguments: Any, **keywords: Any) -> Any:
    """Starts a process that has SGLang imported already."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    process = context.Process(target=target, args=arguments, kwargs=keywords)
    with mock.patch.dict(os.environ, with_stand_ins() | ENVIRONMENT):
        process.start()
    return process


def tiny_model_of(folder: Path, family: str = "Llama", **config: Any) -> Path:
    process = forked(tiny, folder, family, **config)
    process.join()
    assert process.exitcode == 0
    return folder


class Answer(NamedTuple):
    tokens: list[int]
    loaded: int
    """The tokens of the prompt that have come from the store."""


class Scored(NamedTuple):
    tokens: list[int]
    loaded: int
    cached: int
    """The tokens of the prompt that have come from any cache."""
    logprobs: list[float]
    steps: int | None
    """The steps that verified draft tokens."""


class Timed(NamedTuple):
    prompt: list[int]
    new_tokens: int
    salt: str | None = None
    after_s: float = 0.0
    abort_s: float | None = None
    """The request is aborted this long after it was sent."""


def answer_of(result: dict[str, Any]) -> Answer:
    details = result["meta_info"].get("cached_tokens_details") or {}
    return Answer(result["output_ids"], details.get("storage") or 0)


class Engine:
    """The test's side. The engine starts beside the test, and the first call waits for it."""

    def __init__(self, model: Path, log: Path, **arguments: Any) -> None:
        self._log = log
        log.touch()
        self._calls, theirs = multiprocessing.Pipe()
        given = ON_A_CPU | {"model_path": str(model)} | arguments
        with theirs:
            self._process = forked(main, given, theirs, log)

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def fingerprints(self) -> set[str]:
        """Returns those with which the engine's pools have started."""
        self.flush()
        found = set(re.findall(r"keys begin with kv:\{(\w+)", self.log))
        assert found, self.log
        return found

    def wait_for_fingerprint(self) -> None:
        """An engine uses the store only after it has hashed its weights and got a request."""
        wait_for(lambda: self.serve([2]) and "is on record" in self.log, "no fingerprint", 120.0)

    def call(self, name: str, **arguments: Any) -> Any:
        """Calls a method of ``Served``."""
        try:
            self._calls.send((name, arguments))
            return self._calls.recv()
        except (EOFError, OSError):
            raise AssertionError(f"the engine has ended:\n{self.log[-8000:]}") from None

    def ask(self, prompt: list[int], **request: Any) -> Answer:
        """The pages stay in the engine's own cache, and may not be saved yet."""
        answer: Answer = self.call("generate", input_ids=prompt, **request)
        return answer

    def ask_all(self, prompts: list[list[int]], **request: Any) -> list[tuple[list[int], int]]:
        """Sends the prompts at once. Returns each answer, and the tokens that were not computed."""
        return self.call("generate_all", input_ids=prompts, **request)

    def flush(self) -> None:
        """Waits until the engine is idle and has saved its pages, and empties its own cache."""
        wait_for(lambda: self.call("flush"), "the engine does not become idle", 120.0)

    def serve(self, prompt: list[int], **request: Any) -> Answer:
        """Afterwards the engine has saved what it saves, and has no pages itself."""
        answer = self.ask(prompt, **request)
        self.flush()
        return answer

    def compute(self, prompt: list[int], **request: Any) -> list[int]:
        """Returns the right answer: under a new salt, no cache has a page of the prompt."""
        return self.serve(prompt, cache_salt=secrets.token_hex(), **request).tokens

    def compute_all(self, prompts: list[list[int]], **request: Any) -> list[list[int]]:
        """Works like ``compute`` for many prompts at once."""
        answers = self.ask_all(prompts, salt=secrets.token_hex(), **request)
        assert not any(found for _, found in answers)
        self.flush()
        return [tokens for tokens, _ in answers]

    def close(self) -> None:
        self._calls.close()
        self._process.join(120)
        self._process.kill()


def greedy(new_tokens: int) -> dict[str, Any]:
    return {"temperature": 0, "max_new_tokens": new_tokens, "ignore_eos": True}


def report_event_loops() -> Connection:
    """Returns a pipe that gets the name of the event loop that each new scheduler enters."""
    from sglang.srt.managers.scheduler import Scheduler

    names, sender = multiprocessing.Pipe(duplex=False)
    for name in dir(Scheduler):
        if name.startswith("event_loop_"):
            precede(Scheduler, name, lambda _, name=name: sender.send(name))
    return names


class Served:
    """The engine's side."""

    def __init__(self, arguments: dict[str, Any]) -> None:
        import sglang

        self._streams: list[asyncio.Task[Answer]] = []
        loops = report_event_loops()
        self.engine = sglang.Engine(**arguments)
        assert loops.poll(120), "the scheduler has not entered an event loop"
        # SGLang silently disables overlap scheduling for some options. Pipelines never have it.
        is_synchronous = arguments.get("disable_overlap_schedule") or "pp_size" in arguments
        assert ("overlap" in (loop := loops.recv())) != is_synchronous, f"SGLang runs {loop}"

    def generate(self, **request: Any) -> Answer:
        return self.generate_with_steps(**request)[0]

    def generate_with_hit(self, **request: Any) -> tuple[list[int], int]:
        """Returns the output, and the tokens that came from any cache."""
        result = self.engine.generate(sampling_params=greedy(8), **request)
        return result["output_ids"], result["meta_info"]["cached_tokens"]

    def generate_with_steps(self, new_tokens: int = 8, **request: Any) -> tuple[Answer, int | None]:
        """Also returns the number of steps that verified draft tokens."""
        result = self.engine.generate(sampling_params=greedy(new_tokens), **request)
        return answer_of(result), result["meta_info"].get("spec_verify_ct")

    def generate_with_logprobs(self, new_tokens: int = 8, **request: Any) -> Scored:
        how = greedy(new_tokens)
        result = self.engine.generate(sampling_params=how, return_logprob=True, **request)
        facts = result["meta_info"]
        logprobs = [each[0] for each in facts["output_token_logprobs"]]
        steps = facts.get("spec_verify_ct")
        return Scored(*answer_of(result), facts["cached_tokens"], logprobs, steps)

    def begin(self, prompts: list[list[int]], new_tokens: int, until_tokens: int) -> None:
        """Sends the prompts, and returns once they have generated that many tokens in total."""
        self._tokens = asyncio.Semaphore(0)

        async def stream(prompt: list[int]) -> Answer:
            request = {"input_ids": prompt, "sampling_params": greedy(new_tokens), "stream": True}
            seen = 0
            async for chunk in await self.engine.async_generate(**request):
                answer = answer_of(chunk)
                for _ in answer.tokens[seen:]:
                    seen += 1
                    self._tokens.release()
            return answer

        self._streams = [self.engine.loop.create_task(stream(prompt)) for prompt in prompts]
        self.wait_for_tokens(until_tokens)

    def wait_for_tokens(self, count: int) -> None:
        for _ in range(count):
            self.engine.loop.run_until_complete(self._tokens.acquire())

    def pause(self, mode: str = "retract") -> None:
        from sglang.srt.managers.io_struct import PauseGenerationReqInput

        self._manager("pause_generation", PauseGenerationReqInput(mode=mode))

    def resume(self) -> list[Answer]:
        """Returns the outputs for the prompts of ``begin``."""
        from sglang.srt.managers.io_struct import ContinueGenerationReqInput

        self._manager("continue_generation", ContinueGenerationReqInput(torch_empty_cache=False))
        return [self.engine.loop.run_until_complete(stream) for stream in self._streams]

    def abort(self) -> int:
        """Aborts the prompts of ``begin``, and returns how many tokens they have generated."""
        self.engine.tokenizer_manager.abort_request(abort_all=True)
        return sum(len(self.engine.loop.run_until_complete(each).tokens) for each in self._streams)

    def round_trip(self) -> None:
        """Lets the scheduler retire the batch whose output it has just sent."""
        self._manager("get_internal_state")

    def generate_all(
        self,
        input_ids: list[list[int]],
        new_tokens: int = 8,
        priority: Any = None,
        salt: Any = None,
    ) -> list[tuple[list[int], int]]:
        results = (
            self.engine.async_generate(
                input_ids=prompt,
                sampling_params=greedy(new_tokens),
                priority=priority and priority[at],
                cache_salt=salt and f"{salt} {at}",
            )
            for at, prompt in enumerate(input_ids)
        )

        async def together() -> list[Any]:
            return await asyncio.gather(*results)

        done = self.engine.loop.run_until_complete(together())
        return [(each["output_ids"], each["meta_info"]["cached_tokens"]) for each in done]

    def generate_together(self, input_ids: list[list[int]]) -> list[Answer]:
        return list(
            map(answer_of, self.engine.generate(input_ids=input_ids, sampling_params=greedy(8)))
        )

    def generate_timed(self, requests: list[Timed]) -> list[tuple[list[int], dict[str, Any]]]:
        """Returns each request's output, and why that has ended."""
        loop, abort = self.engine.loop, self.engine.tokenizer_manager.abort_request

        async def generate(request: Timed) -> tuple[list[int], dict[str, Any]]:
            await asyncio.sleep(request.after_s)
            name = secrets.token_hex(8)
            if request.abort_s is not None:
                loop.call_later(request.abort_s, abort, name)
            result = await self.engine.async_generate(
                input_ids=request.prompt,
                sampling_params=greedy(request.new_tokens),
                cache_salt=request.salt,
                rid=name,
            )
            return result["output_ids"], result["meta_info"]["finish_reason"]

        async def together() -> list[Any]:
            return await asyncio.wait_for(asyncio.gather(*map(generate, requests)), 120)

        return loop.run_until_complete(together())

    def generate_as_items(self, input_ids: list[int], delimiters: list[int]) -> Answer:
        """Sets a field that only SGLang's server takes."""
        from sglang.srt.managers.io_struct import GenerateReqInput

        request = GenerateReqInput(
            input_ids=input_ids,
            sampling_params={"max_new_tokens": 1},
            multi_item_delimiter_indices=delimiters,
        )
        results = self.engine.tokenizer_manager.generate_request(request, None)
        return answer_of(self.engine.loop.run_until_complete(anext(results)))

    def stop_scheduler(self) -> None:
        """Sends what a server sends after SIGTERM, once its requests have ended."""
        from sglang.srt.managers.io_struct import ShutdownReq
        from sglang.srt.managers.tokenizer_manager import collect_scheduler_processes

        manager = self.engine.tokenizer_manager
        manager._subprocess_watchdog.stop()
        assert collect_scheduler_processes()
        manager._dispatch_to_scheduler(ShutdownReq())
        wait_for(lambda: not collect_scheduler_processes(), "a scheduler does not exit", 120.0)

    def flush(self) -> bool:
        return bool(self.engine.flush_cache().success)

    def method(self, name_of_method: str, **arguments: Any) -> None:
        """Calls a method of SGLang's Engine, which must succeed."""
        result = getattr(self.engine, name_of_method)(**arguments)
        assert result[0] if isinstance(result, tuple) else getattr(result, "success", True), result

    def update_from_disk(self, path: str, flush: bool) -> bool:
        from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput

        request = UpdateWeightFromDiskReqInput(model_path=path, flush_cache=flush)
        return bool(self._manager("update_weights_from_disk", request, None)[0])

    def update_from_tensors(self, path: str, only: str = "", loader: str | None = None) -> None:
        """Sends the tensors whose names contain ``only``, in two buckets."""
        from safetensors.torch import load_file

        tensors = [
            pair for pair in load_file(f"{path}/model.safetensors").items() if only in pair[0]
        ]
        for bucket in filter(None, (tensors[::2], tensors[1::2])):
            self.method(
                "update_weights_from_tensor",
                named_tensors=bucket,
                load_format=loader,
                flush_cache=False,
            )

    def attach(self, extra: str) -> bool:
        """Returns False while the engine is not idle."""
        return bool(self._manager("attach_hicache_storage", "dynamic", extra).success)

    def detach(self) -> None:
        result = self._manager("detach_hicache_storage")
        assert result.success, result

    def link(self, attach: bool) -> bool:
        """Attaches or detaches the linker. Returns False while the engine is not idle."""
        result = self._manager("update_cache_linker", attach)
        assert result.success or "not idle" in result.message, result
        return bool(result.success)

    def clear_storage(self) -> None:
        assert self._manager("clear_hicache_storage").success

    def _manager(self, name: str, *arguments: Any) -> Any:
        call = getattr(self.engine.tokenizer_manager, name)(*arguments)
        return self.engine.loop.run_until_complete(call)


def negate(model: Any, tensors: list[tuple[str, Any]]) -> None:
    """A trainer's loader that writes past ``load_weights``. It needs only the tensors' names,
    because on a CPU only one stage of a pipeline can receive their bytes."""
    own = dict(model.named_parameters())
    for name, _ in tensors:
        if name in own:
            own[name].data.neg_()


def nans_while_a_file_exists(config: dict[str, str]) -> Any:
    """Makes a hook that stands for a faulty GPU. The file has the fewest tokens of a sound pass."""
    switch = Path(config["file"])

    def hook(module: Any, arguments: Any, output: Any) -> Any:
        is_faulty = switch.exists() and len(output) < int(switch.read_text())
        return output * math.nan if is_faulty else None

    return hook


def rename(old: str, new: str) -> None:
    """Renames an attribute throughout the classes of SGLang's scheduler and caches, as a new
    release might."""

    def renamed(code: CodeType) -> CodeType:
        inner = tuple(renamed(c) if isinstance(c, CodeType) else c for c in code.co_consts)
        names = tuple(new if name == old else name for name in code.co_names)
        return code.replace(co_names=names, co_consts=inner)

    import sglang.srt.mem_cache.hybrid_cache.hybrid_cache_controller
    import sglang.srt.mem_cache.unified_radix_cache  # noqa: F401

    for name, module in list(sys.modules.items()):
        if not name.startswith(("sglang.srt.managers", "sglang.srt.mem_cache")):
            continue
        for kind in [each for each in vars(module).values() if isinstance(each, type)]:
            if kind.__module__ != name:
                continue
            for attribute, member in list(vars(kind).items()):
                if inspect.isfunction(function := inspect.unwrap(member)):
                    function.__code__ = renamed(function.__code__)
                if attribute == old:
                    setattr(kind, new, member)
                    delattr(kind, old)


def shorten_idle_sleep() -> None:
    """An idle scheduler would delay its peers by up to a second in each step."""
    from sglang.srt.managers.scheduler_components.idle_sleeper import IdleSleeper

    IdleSleeper.maybe_sleep = lambda sleeper: sleeper.poller.poll(100)


def link_latents() -> None:
    """Lets the direct linker serve an MLA model on a CPU, as if it had an empty sparse indexer."""
    import torch
    from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import _build_dsa_device_pool_group
    from sglang.srt.mem_cache.storage.mooncake_store import mooncake_direct_linker as linker

    def pools(kvcache: Any, page_size: int, **_: Any) -> Any:
        pages = len(kvcache.kv_buffer[0]) // page_size
        index = torch.zeros(kvcache.layer_num, pages, page_size, dtype=torch.uint8)
        kvcache.index_k_with_scale_buffer = list(index)
        return _build_dsa_device_pool_group(kvcache, page_size)

    linker.resolve_hybrid_device_pool_group = pools
    linker.device_module = mock.MagicMock()  # Its streams: a CPU finishes each copy at once.


def adapter_item_counts() -> Any:
    modules = ((each, str(type(each).__module__)) for each in gc.get_objects())
    return item_counts([each for each, name in modules if name.startswith("p2pkv.")])


def report(test: Connection, inspect: Callable[[], Any]) -> None:
    """Makes the scheduler respond to each message with the result of ``inspect``."""
    from sglang.srt.managers.scheduler import Scheduler

    def respond(_: Any) -> None:
        if test.poll() and test.recv():
            test.send(inspect())

    precede(Scheduler, "process_input_requests", respond)


def main(arguments: dict[str, Any], calls: Connection, log: Path) -> None:
    import sglang_kernels

    with log.open("a") as lines:
        os.dup2(lines.fileno(), 1)
        os.dup2(lines.fileno(), 2)
    os.environ.update(arguments.pop("variables", {}))
    # SGLang would compile its hash function in the first lookup, and it exits if a flush has to
    # wait for that thread for more than 10 s.
    hashes(1)
    if package := arguments.pop("models", ""):
        sys.modules["sglang.srt.models.registry"].ModelRegistry.register(package, overwrite=True)
    if renamed := arguments.pop("renamed", ""):
        rename(renamed, f"{renamed}_anew")
    if arguments.pop("retracts", False):
        sys.modules["sglang.srt.managers.scheduler"].TEST_RETRACT = True
    for hook in arguments.pop("hooks", ()):
        hook()
    is_outside = arguments.get("unified_cache_external_linker_backend") == "dynamic"
    if "enable_unified_cache_external_linker" in arguments and not is_outside:
        link_latents()
    if "max_mamba_cache_size" in arguments:
        sglang_kernels.for_recurrent_layers()
    if "speculative_algorithm" in arguments:
        sglang_kernels.for_draft_models()
    if arguments.get("speculative_algorithm") == "EAGLE":
        sglang_kernels.for_mtp()
    if "disaggregation_mode" in arguments:
        sglang_kernels.never_pin()
        shorten_idle_sleep()
    if "attn_dp_size" in arguments:
        sglang_kernels.for_attention_dp()
        shorten_idle_sleep()
    if arguments.get("hicache_storage_backend") == "file":
        os.environ["SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR"] = str(log.with_name("pages"))
    if test := arguments.pop("held_loads", None):
        HeldLoads(test)
    if test := arguments.pop("item_counts", None):
        report(test, adapter_item_counts)
    if test := arguments.pop("patches", None):
        report(test, lambda: patch_scanner.made("sglang"))
    ranks = arguments.get("pp_size", 1) * arguments.get("tp_size", 1)
    if ranks > 1:  # Otherwise each needs a NUMA node of its own.
        cores = itertools.islice(itertools.cycle(os.sched_getaffinity(0)), ranks)
        os.environ["SGLANG_CPU_OMP_THREADS_BIND"] = "|".join(map(str, cores))
    multiprocessing.set_start_method("fork", force=True)
    with mock.patch.object(multiprocessing, "set_start_method"):  # SGLang would choose "spawn".
        served = Served(arguments)
    try:
        with suppress(EOFError):
            while True:
                name, given = calls.recv()
                calls.send(getattr(served, name)(**given))
    finally:
        served.engine.shutdown()
