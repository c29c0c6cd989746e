"""A worker of vLLM that never runs its model. Needs vLLM.

A block's bytes follow from its hash. The worker writes them when a step computes the block, and
compares them before a request first uses a block that it has not written itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any
from unittest import mock

import numpy as np
import torch
from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.worker.cpu_worker import CPUWorker

from lib.playback.scale import ANSWER_TOKENS, BLOCK_BYTES, BLOCK_TOKENS, Conditions
from lib.playback.timing import Background, Link, VirtualTime
from lib.traces import TRACE_BLOCK_TOKENS

STEP_S = 0.1
"""A step takes this long beside its prompts. It stands for several steps of a real answer."""
PREFILL_TOKENS_PER_S = 30_000
"""Eight H100s compute the prompts of Llama 3 70B at about this rate."""
EMPTY_STEP_S = 0.005
"""A step that computes nothing takes this long at first, and twice as long each further time."""
FINITE = np.uint64(0x3FFF_FFFF_3FFF_FFFF)
"""Under this mask, eight bytes are two finite floats. The connector saves no others."""
TOKEN = 2


class Memory:
    """The engine's blocks. Each one repeats a word that is taken from its hash."""

    def __init__(self, cache: Any) -> None:
        in_order = torch.as_strided(cache, (cache.numel(),), (1,))
        self._rows = in_order.numpy().view(np.uint64).reshape(len(cache), BLOCK_BYTES // 8)
        self._is_known = np.zeros(len(cache), bool)
        """True for the blocks that were computed or verified since their allocation."""

    def spoil(self, blocks: Sequence[int]) -> None:
        """Changes newly allocated blocks, so that a save from them stores a wrong one."""
        self._rows[blocks, 0] = 0
        self._is_known[blocks] = False

    def compute(self, blocks: Sequence[int], hashes: Sequence[bytes]) -> None:
        self._rows[blocks] = _words(hashes)
        self._is_known[blocks] = True

    def count_wrong(self, blocks: Sequence[int], hashes: Sequence[bytes]) -> int:
        """Compares the blocks that were loaded."""
        table = np.array(blocks, np.intp)
        places = np.flatnonzero(~self._is_known[table])
        if not len(places):
            return 0
        self._is_known[table] = True
        return int((self._rows[table[places]] != _words(hashes)[places]).any(axis=1).sum())


def _words(hashes: Sequence[bytes]) -> Any:
    return np.frombuffer(b"".join(hashes), np.uint64).reshape(len(hashes), -1)[:, :1] & FINITE


class PlaybackWorker(CPUWorker):
    """Calls the worker's connector as vLLM's model runner does, and advances the virtual time."""

    def compile_or_warm_up_model(self) -> Any:
        with mock.patch.object(self.model_runner, "warming_up_model"):
            return super().compile_or_warm_up_model()

    def attach(self, scheduler: Any, time: VirtualTime, conditions: Conditions) -> None:
        """Prepares the steps, once the scheduler exists in this process."""
        self._scheduler, self._time, self._is_crowded = scheduler, time, conditions.is_crowded
        self.connector = get_kv_transfer_group()
        (layer,) = self.vllm_config.compilation_config.static_forward_context.values()
        self._memory = Memory(layer.kv_cache)
        cache, rate = self.connector._cache, conditions.link_gb_per_s
        self._of_scheduler = Background(scheduler.connector._cache)
        self._of_worker = Background(cache)
        self._saves = Link(cache.store_pool, time, rate)
        self._loads = Link(cache.load_pool.dispatcher, time, rate)
        self._empty_steps = 0
        self.until_s = 0.0
        """A step that computes nothing does not wait beyond this time, when a request may come."""
        self.counts: Counter[str] = Counter()
        self.computed: Counter[str] = Counter()
        """The blocks that were computed for each request, also again after a preemption."""
        self.answered: list[str] = []
        """The requests that have reached their answer's last token."""
        pool = scheduler.kv_cache_manager.block_pool
        allocate = pool.get_new_blocks

        def allocate_and_spoil(*arguments: Any, **keywords: Any) -> Any:
            blocks = allocate(*arguments, **keywords)
            self._memory.spoil([block.block_id for block in blocks])
            return blocks

        pool.get_new_blocks = allocate_and_spoil

    def execute_model(self, step: Any) -> ModelRunnerOutput:
        connector, metadata = self.connector, step.kv_connector_metadata
        saved, loaded = _planned_blocks(metadata.step)
        self._of_scheduler.settle()
        connector.handle_preemptions(metadata)
        connector.bind_connector_metadata(metadata)
        connector.start_load_kv(None)
        self._loads.start(loaded)
        output = self._compute(step)
        connector.wait_for_save()
        self._saves.start(saved)
        self._saves.run_due()
        self._loads.run_due()
        self._of_worker.settle()
        results = connector.get_transfer_results(step.finished_req_ids)
        output.kv_connector_output = KVConnectorOutput(
            finished_sending=results.finished_sending or None,
            finished_recving=results.finished_recving or None,
            failed_recving=results.failed_recving,
            invalid_block_ids=connector.get_block_ids_with_load_errors(),
            kv_connector_worker_meta=connector.build_connector_worker_meta(),
        )
        connector.clear_connector_metadata()
        self._time.steps += 1
        return output

    def settle(self) -> None:
        """Runs the jobs that the scheduler's connector has started since the step."""
        self._of_scheduler.settle()

    def _compute(self, step: Any) -> ModelRunnerOutput:
        scheduled, before = step.num_scheduled_tokens, self.counts["computed_blocks"]
        names = list(scheduled)
        tokens = [self._next_tokens(name, scheduled[name]) for name in names]
        if scheduled:
            prefill_tokens = (self.counts["computed_blocks"] - before) * TRACE_BLOCK_TOKENS
            self._time.now_s += STEP_S + prefill_tokens / PREFILL_TOKENS_PER_S
            self._empty_steps = 0
        else:
            self._wait()
        output = {"req_ids": names, "sampled_token_ids": tokens}
        if "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__:
            output["req_id_to_index"] = {name: index for index, name in enumerate(names)}
        return ModelRunnerOutput(**output)

    def _wait(self) -> None:
        """Lets time pass until the next transfer ends or the next request may come."""
        now_s = self._time.now_s
        ends = [link.next_due_s for link in (self._saves, self._loads)]
        if ends == [None, None]:
            ends = [now_s + EMPTY_STEP_S * 2**self._empty_steps]
            self._empty_steps = min(self._empty_steps + 1, 10)
        end_s = min(self.until_s, *(end for end in ends if end is not None))
        self._time.now_s = max(now_s + EMPTY_STEP_S, end_s)

    def _next_tokens(self, name: str, new_tokens: int) -> list[int]:
        request = self._scheduler.requests[name]
        end, hashes = request.num_computed_tokens, request.block_hashes  # It counts this step.
        start, stop = (end - new_tokens) // BLOCK_TOKENS, end // BLOCK_TOKENS
        if end - new_tokens < request.num_prompt_tokens or request.num_preemptions:
            (table,) = self._scheduler.kv_cache_manager.get_block_ids(name)
            self.counts["wrong"] += self._memory.count_wrong(table[:start], hashes[:start])
            if start < stop:
                self._memory.compute(table[start:stop], hashes[start:stop])
                self.counts["computed_blocks"] += stop - start
                self.computed[name] += stop - start
        if end < request.num_tokens:
            return []
        if request.num_output_tokens < ANSWER_TOKENS - 1:
            return [TOKEN]
        self.answered.append(name)
        # Without a token, the request keeps running and holds its blocks, as in a long answer.
        return [] if self._is_crowded else [TOKEN]


def _planned_blocks(plan: Any) -> tuple[int, int]:
    """Returns how many blocks a step's plan saves, in whichever of its lists, and loads."""
    lists = (field for field in plan if isinstance(field, list))
    every = sum(len(getattr(transfer, "blocks", ())) for field in lists for transfer in field)
    loaded = sum(len(load.blocks) for load in plan.loads)
    return every - loaded, loaded
