"""Steps vLLM's asynchronous scheduler and the connectors in virtual time. Needs vLLM."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

from vllm import SamplingParams
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.worker.gpu.kv_connector import _merge_transfer_results

from lib.contest.busy import steps
from lib.contest.busy.workloads import BLOCK_TOKENS
from lib.cost.agents import ANSWER_TOKEN
from lib.cost.connectors import NoStore
from lib.cost.llm import memory_of
from lib.cost.meter import Meter
from lib.playback.connectors import swapped_blocks
from lib.playback.timing import VirtualTime

EMPTY_STEP_S = 0.001
STEPS_IN_FLIGHT = 2
OWN_STRIDE, SHARED_STRIDE = 128, 4096
"""One of so many words of a block is compared. The system prompt's blocks are rarely loaded."""


class _Launched(NamedTuple):
    step: Any
    output: ModelRunnerOutput
    seconds: float


@dataclass
class _Progress:
    labels: list[int]
    """The checksum of the text up to the end of each block, from which its bytes are derived."""
    checked_at: int | None = None
    """The request's blocks were last compared after this many preemptions."""


class Engine:
    """Drives an engine of ``start_llm``, whose prompts begin with ``system_tokens`` common ones."""

    def __init__(
        self, llm: Any, store: NoStore, meter: Meter, time: VirtualTime, system_tokens: int
    ) -> None:
        self._llm, self._store, self._meter, self._time = llm, store, meter, time
        self._core = llm.llm_engine.engine_core.engine_core
        self.scheduler = self._core.scheduler
        self.worker = get_kv_transfer_group() if has_kv_transfer_group() else None
        """The worker's instance of the connector."""
        self.after_step: Callable[[], None] = lambda: None
        """This is called when a step's output has been processed, and its time does not count."""
        self._counts, self._memory = meter.counts, memory_of(self._core)
        self._system_blocks = system_tokens // BLOCK_TOKENS
        self._launched: deque[_Launched] = deque()
        self._progress: dict[str, _Progress] = {}
        self._arrivals_s: dict[str, float] = {}
        """The virtual time at which each request arrived, until it has its first token."""
        self._allocated: list[Any] = []
        manager = self.scheduler.kv_cache_manager
        self._groups = manager.coordinator.single_type_managers
        self._watch(manager)

    def _watch(self, manager: Any) -> None:
        allocate, search = manager.block_pool.get_new_blocks, manager.get_computed_blocks

        def allocate_and_note(*arguments: Any, **keywords: Any) -> Any:
            blocks = allocate(*arguments, **keywords)
            self._allocated += blocks
            return blocks

        def search_and_count(*arguments: Any, **keywords: Any) -> Any:
            self._counts["tries"] += 1
            return search(*arguments, **keywords)

        manager.block_pool.get_new_blocks = allocate_and_note
        manager.get_computed_blocks = search_and_count

    @property
    def has_work(self) -> bool:
        return bool(self._launched) or self.scheduler.has_requests()

    def add(self, prompt: bytes, answer_tokens: int) -> Request:
        name = str(len(self._progress) + 1)
        text, tokens = prompt + bytes([ANSWER_TOKEN] * answer_tokens), list(prompt)
        parts = (text[at : at + BLOCK_TOKENS] for at in range(0, len(text), BLOCK_TOKENS))
        sums = accumulate(parts, lambda before, part: zlib.crc32(part, before), initial=1)
        self._progress[name] = _Progress(list(sums)[1:])
        self._arrivals_s[name] = self._time.now_s
        params = SamplingParams(max_tokens=answer_tokens, ignore_eos=True, detokenize=False)
        with self._meter:
            began_ns = self._meter.held_ns()
            request = Request(
                request_id=name,
                prompt_token_ids=tokens,
                pooling_params=None,
                sampling_params=params,
                block_hasher=self._core.request_block_hasher,
            )
            hashing_ns = self._meter.held_ns() - began_ns
            self._core.preprocess_add_request(request)
            self._core.add_request(request)
        blocks = len(request.block_hashes)
        self._counts.update(requests=1, hashing_ns=hashing_ns, hashed_blocks=blocks)
        self._counts["prompt_tokens"] += len(prompt)
        return request

    def step(self) -> None:
        """Works like vLLM's step with a batch queue."""
        began_ns = self._meter.gil_ns
        has_tokens = self.scheduler.has_requests() and self._launch()
        if has_tokens and len(self._launched) < STEPS_IN_FLIGHT:
            return
        step, output, seconds = self._launched.popleft()
        self._store.settle()  # This is the time in which the GPU would compute.
        self._time.now_s += seconds
        self._counts["gpu_s"] += seconds
        with self._meter:
            if self.worker and self.worker.supports_transfer_polling:
                _merge_transfer_results(output.kv_connector_output, self._transfer_results(set()))
            self.scheduler.update_from_output(step, output)
        spent_ns = self._meter.gil_ns - began_ns
        self._counts["worst_step_ns"] = max(self._counts["worst_step_ns"], spent_ns)
        self._count_first_tokens(output)
        self.after_step()

    def _count_first_tokens(self, output: ModelRunnerOutput) -> None:
        for name, sampled in zip(output.req_ids, output.sampled_token_ids, strict=True):
            if sampled and name in self._arrivals_s:
                self._counts["ttft_s"] += self._time.now_s - self._arrivals_s.pop(name)

    def _launch(self) -> bool:
        """Calls the connector as vLLM's model runner does. Returns True if the step has tokens."""
        with self._meter:
            step = self.scheduler.schedule()
            if worker := self.worker:
                worker.handle_preemptions(step.kv_connector_metadata)
                worker.bind_connector_metadata(step.kv_connector_metadata)
        self._store.finish_copies()
        tokens, swapped = step.num_scheduled_tokens, swapped_blocks(step.kv_connector_metadata)
        self._allocated = [block for block in self._allocated if block.block_id not in swapped]
        output = self._forward(tokens)
        self._write_checkpoints(step)
        with self._meter:
            if worker:
                worker.start_load_kv(None)
                worker.wait_for_save()
                output.kv_connector_output = self._transfer_results(step.finished_req_ids)
                output.kv_connector_output.kv_connector_stats = worker.get_kv_connector_stats()
                worker.clear_connector_metadata()
        prefilled = steps.prefill_tokens(tokens.values())
        self._counts.update(computed=prefilled, steps=int(bool(tokens)))
        seconds = steps.sleep_s(prefilled) if tokens else EMPTY_STEP_S
        self._launched.append(_Launched(step, output, seconds))
        return bool(tokens)

    def _transfer_results(self, finished: set[str]) -> KVConnectorOutput:
        results = self.worker.get_transfer_results(finished)
        return KVConnectorOutput(
            finished_sending=results.finished_sending,
            finished_recving=results.finished_recving,
            failed_recving=results.failed_recving,
            invalid_block_ids=self.worker.get_block_ids_with_load_errors(),
            kv_connector_worker_meta=self.worker.build_connector_worker_meta(),
        )

    def _forward(self, tokens: dict[str, int]) -> ModelRunnerOutput:
        """Stands for the model. It takes the number of new tokens of each request."""
        self._memory.spoil([block.block_id for block in self._allocated])
        self._allocated.clear()
        requests = self.scheduler.requests
        for name, count in tokens.items():
            self._compute(requests[name], count)
        sampled = [[] if requests[name].is_prefill_chunk else [ANSWER_TOKEN] for name in tokens]
        output: dict[str, Any] = {"req_ids": list(tokens), "sampled_token_ids": sampled}
        if "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__:
            output["req_id_to_index"] = {name: index for index, name in enumerate(tokens)}
        return ModelRunnerOutput(**output)

    def _compute(self, request: Request, new_tokens: int) -> None:
        """Compares the blocks that a newly admitted request has found, and writes the new ones."""
        name, end = request.request_id, request.num_computed_tokens  # It counts this step.
        start, stop = (end - new_tokens) // BLOCK_TOKENS, end // BLOCK_TOKENS
        progress = self._progress[name]
        is_admitted = progress.checked_at != request.num_preemptions
        progress.checked_at = request.num_preemptions
        for number, group in enumerate(self._groups) if is_admitted or stop > start else ():
            if is_admitted and self._store.has_real_bytes:
                read = max(0, group.get_num_skipped_tokens(end - new_tokens)) // BLOCK_TOKENS
                shared = max(read, min(start, self._system_blocks))
                for *span, stride in (read, shared, SHARED_STRIDE), (shared, start, OWN_STRIDE):
                    blocks, labels = self._blocks(name, number, *span)
                    self._counts["wrong"] += self._memory.count_wrong(blocks, labels, stride)
            # A recurrent group has the null block, 0, wherever it keeps no state.
            for block, label in zip(*self._blocks(name, number, start, stop), strict=True):
                if block:
                    self._memory.compute([block], [label])

    def _write_checkpoints(self, step: Any) -> None:
        """Writes the recurrent states that vLLM keeps outside a request's block table."""
        for number, wanted in (step.mamba_prefill_checkpoints or {}).items():
            for name, (offset, block) in wanted.items():
                computed = self.scheduler.requests[name].num_computed_tokens
                stop = (computed - step.num_scheduled_tokens[name] + offset) // BLOCK_TOKENS
                self._memory.compute([block], [self._progress[name].labels[stop - 1] + number])

    def _blocks(self, name: str, group: int, start: int, stop: int) -> tuple[list[int], list[int]]:
        """Returns the ids of some of a request's blocks, and the labels of their contents."""
        table, labels = self._groups[group].req_to_blocks[name], self._progress[name].labels
        return [b.block_id for b in table[start:stop]], [n + group for n in labels[start:stop]]
