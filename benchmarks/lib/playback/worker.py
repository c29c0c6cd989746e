"""A worker of vLLM that never runs its model. Needs vLLM.

A block's bytes are derived from its hash. The worker writes them when a step computes the block,
and compares them before a request first uses a block that it has not written itself.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any
from unittest import mock

import numpy as np
import torch
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.worker.cpu_worker import CPUWorker

from lib.playback.connectors import (
    LazyOffloadTransfers,
    NoTransfers,
    P2PKVTransfers,
    swapped_blocks,
)
from lib.playback.decoding import Decoding
from lib.playback.scale import ANSWER_TOKENS, BLOCK_TOKENS, TOKEN_S, Conditions
from lib.playback.timing import Link, VirtualTime
from lib.traces import TRACE_BLOCK_TOKENS

STEP_S = 0.1
"""With short outputs, a step takes this long beside its prompts, and stands for several."""
SKIP_MAX_S = 1.0
"""Steps that would only decode are skipped for at most this long, so that timers still fire."""
PREFILL_TOKENS_PER_S = 30_000
"""Eight H100s compute the prompts of Llama 3 70B at about this rate."""
EMPTY_STEP_S = 0.005
"""A step that computes nothing takes this long at first, and twice as long each further time."""
FINITE = np.uint64(0x3FFF_FFFF_3FFF_FFFF)
"""Under this mask, eight bytes are two finite floats. The connector saves no others."""
TOKEN = 2


class Memory:
    """The engine's blocks. Each word is derived from its offset, and the block's hash and group."""

    def __init__(self, cache: Any) -> None:
        """``cache`` is the tensor of any attention layer, since all groups share their memory."""
        in_order = torch.as_strided(cache, (cache.numel(),), (1,))
        self._rows = in_order.numpy().view(np.uint64).reshape(len(cache), -1)
        self._is_known = np.zeros(len(cache), bool)
        """True for the blocks that were computed or verified since their allocation."""
        self._offsets = np.arange(self._rows.shape[1], dtype=np.uint64) << np.uint64(8)

    def spoil(self, blocks: Sequence[int]) -> None:
        """Changes newly allocated blocks, so that a save from them stores a wrong one."""
        self._rows[blocks, 0] = 0
        self.check_again(blocks)

    def check_again(self, blocks: Sequence[int]) -> None:
        """Makes the next use of these blocks compare them."""
        self._is_known[blocks] = False

    def compute(self, blocks: Sequence[int], hashes: Sequence[bytes], group: int) -> None:
        self._rows[blocks] = _words(hashes, group) ^ self._offsets
        self._is_known[blocks] = True

    def count_wrong(self, blocks: Sequence[int], hashes: Sequence[bytes], group: int) -> int:
        """Compares the blocks that were loaded."""
        table = np.array(blocks, np.intp)
        places = np.flatnonzero(~self._is_known[table])
        if not len(places):
            return 0
        self._is_known[table] = True
        right = _words(hashes, group)[places] ^ self._offsets
        return int((self._rows[table[places]] != right).any(axis=1).sum())


def _words(hashes: Sequence[bytes], group: int) -> Any:
    first = np.frombuffer(b"".join(hashes), np.uint64).reshape(len(hashes), -1)[:, :1]
    return (first ^ np.uint64(group)) & FINITE


class PlaybackWorker(CPUWorker):
    """Calls the worker's connector as vLLM's model runner does, and advances the virtual time."""

    def compile_or_warm_up_model(self) -> Any:
        with mock.patch.object(self.model_runner, "warming_up_model"):
            return super().compile_or_warm_up_model()

    def attach(self, scheduler: Any, time: VirtualTime, conditions: Conditions) -> None:
        """Prepares the steps, once the scheduler exists in this process."""
        self._scheduler, self._time, self._is_crowded = scheduler, time, conditions.is_crowded
        self.connector = get_kv_transfer_group() if has_kv_transfer_group() else None
        groups = scheduler.kv_cache_manager.coordinator.single_type_managers
        self._hash_tokens = min(group.block_size for group in groups)
        layers = self.vllm_config.compilation_config.static_forward_context.values()
        self._memory = Memory(next(x.kv_cache for x in layers if torch.is_tensor(x.kv_cache)))
        self._saves, self._loads = (Link(time, conditions.link_gb_per_s) for _ in range(2))
        kind = self._kind_of_transfers()
        self.transfers = kind(scheduler.connector, self.connector, self._saves, self._loads)
        self._short_outputs = conditions.short_outputs
        if kind is P2PKVTransfers and not conditions.short_outputs:
            # The connector times a prefill up to the first token, which comes a whole block late.
            pace = scheduler.connector._cache.pace
            computed, block_s = pace.computed, TRACE_BLOCK_TOKENS / PREFILL_TOKENS_PER_S
            pace.computed = lambda blocks, seconds: computed(blocks, blocks * block_s)
        self.decoding = Decoding()
        self._empty_steps = 0
        self.until_s = 0.0
        """A step that computes nothing does not wait beyond this time, when a request may come."""
        self.counts: Counter[str] = Counter()
        self.computed: Counter[str] = Counter()
        """The prompt blocks that were computed for each request, also again after a preemption."""
        self.answered: list[str] = []
        """The requests that have reached their answer's last token."""
        self._allocated: list[int] = []
        pool = scheduler.kv_cache_manager.block_pool
        allocate = pool.get_new_blocks

        def allocate_and_note(*arguments: Any, **keywords: Any) -> Any:
            blocks = allocate(*arguments, **keywords)
            self._allocated += [block.block_id for block in blocks]
            return blocks

        pool.get_new_blocks = allocate_and_note

    def _kind_of_transfers(self) -> Any:
        if self.connector is None:
            return NoTransfers
        is_ours = type(self.connector).__name__ == "P2PKVConnector"
        return P2PKVTransfers if is_ours else LazyOffloadTransfers

    def _hashes_of(self, request: Any) -> Sequence[bytes]:
        """Returns the hashes from which the bytes of a request's blocks are derived."""
        return request.block_hashes

    def execute_model(self, step: Any) -> ModelRunnerOutput:
        connector, metadata = self.connector, step.kv_connector_metadata
        saved, loaded = self.transfers.planned_blocks(metadata)
        self.transfers.settle()
        for name in step.preempted_req_ids or ():
            self.decoding.preempt(name, self._time.now_s)
        if connector is not None:
            connector.handle_preemptions(metadata)
        # Until that call, vLLM's offloading may still read the blocks that this step reuses.
        self._memory.check_again(self._allocated)
        self._memory.spoil(list(set(self._allocated) - swapped_blocks(metadata)))
        self._allocated = []
        if connector is None:
            output = self._compute(step, starts_transfers=False)
        else:
            output = self._compute_and_transfer(step, saved, loaded)
        self._time.steps += 1
        return output

    def _compute_and_transfer(self, step: Any, saved: int, loaded: int) -> ModelRunnerOutput:
        connector, metadata = self.connector, step.kv_connector_metadata
        connector.bind_connector_metadata(metadata)
        connector.start_load_kv(None)
        self._loads.start(loaded)
        output = self._compute(step, starts_transfers=bool(saved or loaded))
        connector.wait_for_save()
        self._saves.start(saved)
        self._saves.run_due()
        self._loads.run_due()
        self.transfers.settle()
        results = connector.get_transfer_results(step.finished_req_ids)
        output.kv_connector_output = KVConnectorOutput(
            finished_sending=results.finished_sending or None,
            finished_recving=results.finished_recving or None,
            failed_recving=results.failed_recving,
            invalid_block_ids=connector.get_block_ids_with_load_errors(),
            kv_connector_worker_meta=connector.build_connector_worker_meta(),
        )
        connector.clear_connector_metadata()
        return output

    def _compute(self, step: Any, *, starts_transfers: bool) -> ModelRunnerOutput:
        names, requests = list(step.num_scheduled_tokens), self._scheduler.requests
        blocks = sum(self._write(requests[n], step.num_scheduled_tokens[n]) for n in names)
        self._write_checkpoints(step)
        if names:
            prefill_s = blocks * TRACE_BLOCK_TOKENS / PREFILL_TOKENS_PER_S
            self._time.now_s += (STEP_S if self._short_outputs else TOKEN_S) + prefill_s
            self._empty_steps = 0
        elif self.decoding.next_due_s < math.inf:
            self._decode(0 if starts_transfers else SKIP_MAX_S)
        else:
            self._wait()
        tokens = [self._next_tokens(requests[name]) for name in names]
        output = {"req_ids": names, "sampled_token_ids": tokens}
        if "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__:
            output["req_id_to_index"] = {name: index for index, name in enumerate(names)}
        return ModelRunnerOutput(**output)

    def _decode(self, limit_s: float) -> None:
        """Lets at least one step of decoding pass, and more while nothing else is due."""
        ends = [self._saves.next_due_s, self._loads.next_due_s, self.decoding.next_due_s]
        end_s = min(self.until_s, self._time.now_s + limit_s, *filter(None, ends))
        self._time.now_s = max(self._time.now_s + TOKEN_S, end_s)

    def _wait(self) -> None:
        """Lets time pass until the next transfer ends or the next request may come."""
        now_s = self._time.now_s
        ends = [link.next_due_s for link in (self._saves, self._loads)]
        if ends == [None, None]:
            ends = [now_s + EMPTY_STEP_S * 2**self._empty_steps]
            self._empty_steps = min(self._empty_steps + 1, 10)
        end_s = min(self.until_s, *(end for end in ends if end is not None))
        self._time.now_s = max(now_s + EMPTY_STEP_S, end_s)

    def _write(self, request: Any, new_tokens: int) -> int:
        """Checks the blocks that a step reads, and writes those that it fills.

        Returns how many of the latter belong to the prompt.
        """
        end, hashes = request.num_computed_tokens, self._hashes_of(request)  # It counts this step.
        manager = self._scheduler.kv_cache_manager
        for group, table in enumerate(manager.get_block_ids(request.request_id)):
            of_group = manager.coordinator.single_type_managers[group]
            size = of_group.block_size
            start, stop, each = (end - new_tokens) // size, end // size, size // self._hash_tokens
            first = max(0, of_group.get_num_skipped_tokens(end - new_tokens)) // size
            read = hashes[(first + 1) * each - 1 : start * each : each]
            self.counts["wrong"] += self._memory.count_wrong(table[first:start], read, group)
            # A recurrent group has the null block, 0, wherever it keeps no state.
            filled = [at for at in range(start, stop) if table[at]]
            if new := {table[at]: hashes[(at + 1) * each - 1] for at in filled}:
                self._memory.compute(list(new), list(new.values()), group)
        start, stop = (end - new_tokens) // BLOCK_TOKENS, end // BLOCK_TOKENS
        of_prompt = max(0, min(stop, request.num_prompt_tokens // BLOCK_TOKENS) - start)
        self.counts["computed_blocks"] += stop - start
        self.computed[request.request_id] += of_prompt
        return of_prompt

    def _write_checkpoints(self, step: Any) -> None:
        """Writes the recurrent states that vLLM 0.36 keeps outside a request's block table."""
        for group, wanted in (getattr(step, "mamba_prefill_checkpoints", None) or {}).items():
            for name, (offset, block) in wanted.items():
                request = self._scheduler.requests[name]
                end = request.num_computed_tokens - step.num_scheduled_tokens[name] + offset
                last = self._hashes_of(request)[end // BLOCK_TOKENS - 1]
                self._memory.compute([block], [last], group)

    def _next_tokens(self, request: Any) -> list[int]:
        """A request that gets no token keeps running and holds its blocks, but is not scheduled."""
        if request.num_computed_tokens < request.num_tokens:
            return []
        if not self._short_outputs:
            self.decoding.resume(request.request_id, self._time.now_s)
            return []
        if request.num_output_tokens < ANSWER_TOKENS - 1:
            return [TOKEN]
        self.answered.append(request.request_id)
        return [] if self._is_crowded else [TOKEN]
