"""An engine's process: vLLM's core, scheduler and block pool with our connector. Needs vLLM.

Importing this module also imports all that an engine needs, so that its forks do not have to.
"""

from __future__ import annotations

import gc
import hashlib
import sys
import threading
from collections import Counter
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import tqdm
import vllm.entrypoints.llm
import vllm.model_executor.models.llama
from vllm.model_executor.models import registry
from vllm.platforms import CpuArchEnum, current_platform
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request, RequestStatus

from lib.block_usage import BlockUsage
from lib.playback.mail import Mail
from lib.playback.scale import (
    ANSWER_TOKENS,
    BLOCK_BYTES,
    BLOCK_TOKENS,
    CROWDED_SHARE,
    ENGINE_BLOCK_TOKENS,
    Conditions,
)
from lib.playback.timing import VirtualTime
from lib.playback.turns import Report, Turn
from lib.playback.worker import TOKEN
from lib.traces import TRACE_BLOCK_TOKENS
from p2pkv.adapters.vllm import connector, scheduler

# vLLM would start another Python to look at a model's class.
registry._run_in_subprocess = lambda look: look()
if not hasattr(torch.ops._C, "init_cpu_memory_env"):  # This is a wheel for GPUs.
    torch.ops._C.init_cpu_memory_env = lambda nodes: None
    # Only on x86 does vLLM insist on Triton and on kernels of its own.
    type(current_platform).get_cpu_architecture = classmethod(lambda cls: CpuArchEnum.OTHER)
# Lookups do not spend real time on waiting for the launch of their step.
connector.LAUNCH_S = 1e-9
# The connector recalls blocks only in a server, whose loop it can wake. Here the player does that.
EngineCore.input_queue = SimpleNamespace(put=lambda request: None)
# A killed engine would leave the semaphore of vLLM's progress bars behind.
tqdm.tqdm.set_lock(threading.RLock())

REQUESTS_MAX = 1024
"""vLLM's own limit on running requests is this high, so that only memory limits them."""
SAMPLE_STEPS = 7
"""The blocks of running requests are counted in one of so many steps, since that takes long."""
USAGE_EVERY_S = 10.0
"""The use of both caches is sampled at this interval of virtual time."""


@cache
def hash_of(block: int) -> bytes:
    """A block's number stands for its whole prefix, so no tokens need to be hashed."""
    return hashlib.sha256(b"%d" % block).digest()


def shrink_limits() -> None:
    """Scales the connector's limits to the shrunken prompts. Call it once, before ``start_llm``."""
    # The result of a lookup lasts as long as for the prompt that the shrunken one stands for.
    # Release 0.12, which benchmarks compare with, has this module among the scheduler's.
    hits = sys.modules.get("p2pkv.adapters.blocks.hits") or scheduler.hits
    hits.FRESH_TOKENS //= TRACE_BLOCK_TOKENS // BLOCK_TOKENS
    # A step examines as many tokens of free blocks as in the real engine.
    for name, module in list(sys.modules.items()):  # Several modules import the limit.
        if name.startswith(scheduler.__name__) and hasattr(module, "STEP_BLOCKS_MAX"):
            module.STEP_BLOCKS_MAX //= TRACE_BLOCK_TOKENS // ENGINE_BLOCK_TOKENS


def start_llm(model: Path, blocks: int, heads: int = 1, **arguments: Any) -> Any:
    """Starts vLLM in this process, with a cache of ``blocks`` for a model of ``models.py``."""
    gc.disable()  # The start makes many objects and no garbage.
    llm = vllm.LLM(
        model=str(model),
        distributed_executor_backend="uni",
        enforce_eager=True,
        skip_tokenizer_init=True,
        dtype="float32",
        block_size=BLOCK_TOKENS,
        num_gpu_blocks_override=blocks + 1,  # vLLM keeps one block empty.
        kv_cache_memory_bytes=(blocks + 1) * heads * BLOCK_BYTES,
        **arguments,
    )
    gc.enable()
    return llm


class Engine:
    """An engine with a cache of ``blocks``, whose requests have up to ``longest`` blocks.

    Its ``max_num_batched_tokens`` has room for ``batch_steps`` steps.
    """

    def __init__(
        self,
        model: Path,
        blocks: int,
        longest: int,
        batch_steps: int,
        transfer: Any,
        conditions: Conditions,
    ) -> None:
        step_tokens = conditions.step_blocks * BLOCK_TOKENS
        tuning = {"max_num_scheduled_tokens": step_tokens} if batch_steps > 1 else {}
        shrink_limits()
        self._llm = start_llm(
            model,
            blocks,
            worker_cls="lib.playback.worker.PlaybackWorker",
            async_scheduling=False,
            max_model_len=(longest + 1) * BLOCK_TOKENS,
            max_num_seqs=min(REQUESTS_MAX, step_tokens),
            max_num_batched_tokens=batch_steps * step_tokens,
            kv_transfer_config=transfer,
            **tuning,
        )
        self._core = core = self._llm.llm_engine.engine_core.engine_core
        self._scheduler, self._blocks, self._time = core.scheduler, blocks, VirtualTime()
        assert core.scheduler.block_size == BLOCK_TOKENS
        self._time.replace_clocks()
        self._worker = core.model_executor.driver_worker.worker
        self._worker.attach(core.scheduler, self._time, conditions)
        self._mail = Mail(core.scheduler.connector)
        self._mail.hold()
        self._counts = self._worker.counts
        self._is_crowded = conditions.is_crowded
        self._short_outputs = conditions.short_outputs
        self._turns: dict[str, tuple[Turn, Request]] = {}
        """The requests that have not ended."""
        self._users: Counter[int] = Counter()
        """In a crowded engine, this tells how many of those requests have each block."""
        self._lingering: dict[int, str] = {}
        """The requests of a crowded engine that only hold their blocks, by session and age."""
        self._published_ns = np.zeros(1, np.uint64)
        self._usage: BlockUsage | None = None

    def count_block_usage(self, store_blocks: int) -> None:
        client = self._scheduler.connector._cache.client
        self._usage = BlockUsage(self._scheduler, client, store_blocks)

    def publish_time(self, file: Path) -> None:
        """Keeps the virtual time in the first bytes of this file, for the node's disk."""
        self._published_ns = np.memmap(file, np.uint64, "r+")

    def run(self, now_s: float, arrivals: list[tuple[int, Turn]], until_s: float) -> Report:
        """Takes new requests, and steps until one is answered, the engine has sent a message, or
        the time has come."""
        time, worker, scheduler = self._time, self._worker, self._scheduler
        time.now_s, worker.until_s = max(time.now_s, now_s), until_s
        for number, turn in arrivals:
            self._add(str(number), turn)
        answers: dict[int, int] = {}
        has_posted = False
        while scheduler.has_requests() and time.now_s < until_s and not (answers or has_posted):
            self._step()
            has_posted = self._mail.take_posted()
            while worker.answered:
                answers |= self._answered(worker.answered.pop(0))
        return Report(time.now_s, scheduler.has_requests(), answers, has_posted)

    def deliver_mail(self, now_s: float) -> bool:
        """Takes the other engines' messages, and returns True if the engine then has work."""
        self._time.now_s = max(self._time.now_s, now_s)
        self._mail.deliver()
        self._worker.transfers.settle()
        return bool(self._scheduler.has_requests())

    def _step(self) -> None:
        began_s = self._time.now_s
        self._published_ns[0] = int(began_s * 1e9)
        self._core.step()
        for name, has_ended in self._worker.decoding.take_due(self._time.now_s):
            if has_ended:
                self._worker.answered.append(name)
                if not self._is_crowded:
                    self._scheduler.finish_requests([name], RequestStatus.FINISHED_STOPPED)
            else:
                self._turns[name][1].append_output_token_ids([TOKEN] * BLOCK_TOKENS)
        self._worker.transfers.settle()
        self._counts["steps"] += 1
        if self._usage and began_s // USAGE_EVERY_S < self._time.now_s // USAGE_EVERY_S:
            self._counts.update(self._usage.sample())
        if self._time.steps % SAMPLE_STEPS == 0:
            seconds = self._time.now_s - began_s
            self._counts["sampled_s"] += seconds
            self._counts["running_s"] += seconds * self._running_blocks() / self._blocks

    def _running_blocks(self) -> int:
        """Counts the blocks of the requests that run or load. Those of saves alone do not count."""
        managers = self._scheduler.kv_cache_manager.coordinator.single_type_managers
        tables = (table for manager in managers for table in manager.req_to_blocks.values())
        return len(set().union(*(map(id, table) for table in tables)))

    def _add(self, name: str, turn: Turn) -> None:
        hashes, max_tokens = list(map(hash_of, turn.blocks)), ANSWER_TOKENS
        if not self._short_outputs:
            self._worker.decoding.add(name, turn.output_tokens)
            # The trace names only the blocks of prompts, so no later prompt has these.
            for _ in range(turn.output_blocks):
                hashes.append(hashlib.sha256(hashes[-1] + name.encode()).digest())
            max_tokens += turn.output_blocks * BLOCK_TOKENS
        request = Request(
            request_id=name,
            # vLLM always computes the last token, so that one lies behind the whole blocks.
            prompt_token_ids=[TOKEN] * (len(turn.blocks) * BLOCK_TOKENS + 1),
            sampling_params=vllm.SamplingParams(
                max_tokens=max_tokens, ignore_eos=True, detokenize=False
            ),
            pooling_params=None,
            arrival_time=self._time.now_s,
            block_hasher=lambda r: hashes[len(r.block_hashes) : r.num_tokens // BLOCK_TOKENS],
        )
        self._turns[name] = turn, request
        if self._usage:
            self._usage.note_prompt(hashes)
        if self._is_crowded:
            self._users.update(turn.blocks)
            self._make_room(turn.session)
        self._core.add_request(request)

    def _make_room(self, session: int | None) -> None:
        """Ends the session's last answer, and the oldest others beyond ``CROWDED_SHARE``."""
        lingering, blocks_max = self._lingering, CROWDED_SHARE * self._blocks
        if session in lingering:
            self._stop(lingering.pop(session))
        while lingering and len(self._users) + len(self._turns) > blocks_max:
            self._stop(lingering.pop(next(iter(lingering))))

    def _stop(self, name: str) -> None:
        self._scheduler.finish_requests([name], RequestStatus.FINISHED_STOPPED)
        for block in self._forget(name).blocks:
            self._users[block] -= 1
            if not self._users[block]:
                del self._users[block]

    def _answered(self, name: str) -> dict[int, int]:
        session, computed = self._turns[name][0].session, self._worker.computed.pop(name, 0)
        if not self._is_crowded:
            self._forget(name)
        elif self._lingering.get(session) == name:
            return {}  # The request was preempted after its answer, and has come back.
        else:
            self._lingering[session] = name
            if not self._short_outputs:  # A waiting request may need these blocks.
                self._make_room(None)
        return {int(name): computed}

    def _forget(self, name: str) -> Turn:
        turn, request = self._turns.pop(name)
        self._counts["preemptions"] += request.num_preemptions
        return turn

    def take_counts(self) -> Counter[str]:
        """Returns the engine's and the connector's counts since the last call."""
        counts = Counter(self._counts)
        self._counts.clear()
        for name, count in self._worker.transfers.take_counts().items():
            counts[f"connector_{name}"] = count
        return counts
