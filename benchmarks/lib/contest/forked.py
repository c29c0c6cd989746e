"""An engine without a server, which plays all turns of a workload.

A process imports this module once, and each engine is a fork of it, which starts within seconds.
"""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from vllm import LLM, SamplingParams
from vllm.model_executor.models import registry
from vllm.sampling_params import RequestOutputKind

from p2pkv.testing import vllm_cpu

from .arms import Connection
from .conversations import Prompt
from .report import Exchange
from .workloads import ANSWER_TOKENS, BLOCK_TOKENS, Turn, Workload, batches

CACHE_BYTES = 64 << 20
"""The engine's own cache is so large that no request waits for another's blocks."""
STEPS_TIMEOUT_S = 60.0
IDLE_STEP_S = 0.001
GREEDY = SamplingParams(
    temperature=0,
    max_tokens=ANSWER_TOKENS,
    ignore_eos=True,
    detokenize=False,
    output_kind=RequestOutputKind.FINAL_ONLY,
)


class SteppedEngine:
    def __init__(self, model: str, connection: Connection) -> None:
        llm = LLM(
            model,
            dtype="float32",
            enforce_eager=True,
            skip_tokenizer_init=True,
            distributed_executor_backend="uni",
            block_size=BLOCK_TOKENS,
            kv_cache_memory_bytes=CACHE_BYTES,
            kv_transfer_config=connection.transfer_config(),
        )
        self._engine = llm.llm_engine
        self._scheduler = self._engine.engine_core.engine_core.scheduler
        self._pool = self._scheduler.kv_cache_manager.block_pool
        self._answers: dict[str, Prompt] = {}
        self._computed: Counter[str] = Counter()
        self._is_idle = False
        schedule = self._scheduler.schedule

        # vLLM's own count of cached tokens includes those whose load has failed.
        def counted(*arguments: Any, **keywords: Any) -> Any:
            step = schedule(*arguments, **keywords)
            self._computed.update(step.num_scheduled_tokens)
            self._is_idle = not step.num_scheduled_tokens
            return step

        self._scheduler.schedule = counted

    def ask(self, prompts: Sequence[Prompt]) -> list[tuple[Prompt, int]]:
        """Begins the requests one after the other, and waits until all their saves have ended.

        Returns each answer, and how many tokens of its prompt were not computed.
        """
        deadline = time.monotonic() + STEPS_TIMEOUT_S
        self._answers.clear()
        self._computed.clear()
        names = []
        for number, prompt in enumerate(prompts):
            # Unlike a reset, this empties the prefix cache while requests run, and no store hears.
            self._pool.evict_blocks({block.block_id for block in self._pool.blocks})
            asked = {"prompt_token_ids": list(prompt)}
            names.append(self._engine.add_request(str(number), asked, GREEDY))
            while not self._computed[names[-1]]:
                self._step(deadline)
        while self._scheduler.has_requests() or self._pool.get_usage():
            self._step(deadline)
        results = []
        for number, (prompt, name) in enumerate(zip(prompts, names, strict=True)):
            found = len(prompt) + ANSWER_TOKENS - 1 - self._computed[name]
            results.append((self._answers[str(number)], max(0, found)))
        return results

    def _step(self, deadline: float) -> None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"requests or their saves have not ended in {STEPS_TIMEOUT_S} s")
        for output in self._engine.step():
            self._answers[output.request_id] = tuple(output.outputs[0].token_ids)
        if self._is_idle:  # The connector's threads need the interpreter.
            time.sleep(IDLE_STEP_S)


def play(
    model: str, connection: Connection, workload: Workload, turns: Sequence[Turn], log: Path
) -> list[Exchange]:
    """Takes over the process: its output, its environment, and vLLM's modules."""
    with log.open("w") as out:
        os.dup2(out.fileno(), 1)
        os.dup2(out.fileno(), 2)
    os.environ.update(connection.environment or {})
    for name in connection.stand_ins:
        getattr(vllm_cpu, name)()
    # vLLM would start another Python to look at the model's class.
    registry._run_in_subprocess = lambda look: look()
    engine = SteppedEngine(model, connection)
    histories: dict[int, Prompt] = {}
    exchanges: list[Exchange] = []
    for batch in batches(turns):
        prompts = [histories.get(turn.conversation, ()) + turn.new_tokens for turn in batch]
        for turn, prompt, (answer, found) in zip(batch, prompts, engine.ask(prompts), strict=True):
            histories[turn.conversation] = prompt + answer[workload.dropped_tokens :]
            exchanges.append(Exchange(prompt, answer, found, turn.reusable_tokens))
            print(f"conversation {turn.conversation}: found {found} of {turn.reusable_tokens}")
        sys.stdout.flush()
    return exchanges
