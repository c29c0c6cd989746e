"""An engine's process, as far as it needs no connector. The arm ``ideal`` uses it. Needs vLLM."""

import faulthandler
import math
import time

import vllm
import vllm.renderers.online_renderer  # The plugin would import this in each fork.
from lib.playback.engine import shrink_limits, start_llm
from lib.playback.scale import Conditions
from lib.playback.timing import VirtualTime
from lib.playback.worker import TOKEN
from vllm.renderers.base import BaseRenderer
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request
from vllm_async import require_async_scheduling

from combinations.fleet import PATIENCE_S, Progress
from combinations.traffic import Response
from combinations.worker import STOP_TOKEN, Worker

EngineCore.preprocess_add_request = lambda core, request: (request, 0)
BaseRenderer.warmup = lambda *arguments, **keywords: None  # It would log a traceback.
vllm.entrypoints.llm.log_non_default_args = lambda *arguments: None  # It imports the API server.
for _name in "NemotronHForCausalLM", "TransformersForCausalLM":  # Each fork would import these.
    vllm.ModelRegistry._try_load_model_cls(_name)


class Engine:
    """A tenant's blocks have other bytes than another's for the same tokens."""

    worker_class = "combinations.worker.Worker"

    def __init__(self, model, settings, blocks, tenant="", transfer=None):
        sizes, self._layout, self._salt = settings.engine, settings.layout, tenant.encode()
        if settings.model == "tiny":
            shrink_limits()
        else:
            Worker.real_groups = self._layout.groups
        if is_async := settings.scheduling == "async":
            require_async_scheduling()
        self._llm = start_llm(
            model,
            blocks,
            settings.shards,
            worker_cls=self.worker_class,
            kv_transfer_config=transfer,
            async_scheduling=is_async,
            scheduling_policy=settings.policy,
            enable_prefix_caching=True,
            max_model_len=settings.tokens_max,
            max_num_seqs=sizes.requests_max,
            max_num_batched_tokens=sizes.step_tokens,
            **settings.arguments,
        )
        self._core = core = self._llm.llm_engine.engine_core.engine_core
        self._scheduler, self._worker = core.scheduler, core.model_executor.driver_worker.worker
        self._time = VirtualTime()
        link = Conditions(link_gb_per_s=sizes.link_gb_per_s, short_outputs=True)
        self._worker.attach(core.scheduler, self._time, link)
        self._worker.until_s = math.inf
        self._transfers, self._counts = self._worker.transfers, self._worker.counts
        self._pool = core.scheduler.kv_cache_manager.block_pool
        self._open = {}
        assert (core.batch_queue is not None) == is_async

    def run(self, arrivals, aborts, steps):
        faulthandler.dump_traceback_later(PATIENCE_S, exit=True)  # A step may never return.
        for turn in arrivals:
            self._add(turn)
        for name in aborts:
            self._core.abort_requests([self._open.pop(name).request_id])
        responses = []
        while steps and self._has_work:
            steps -= 1
            for outputs in (self._core.step_fn()[0] or {}).values():
                responses += [self._response(each) for each in outputs.outputs if each.finished]
        faulthandler.cancel_dump_traceback_later()
        return Progress(responses, open=list(self._open), is_busy=self._has_work)

    @property
    def _has_work(self):
        return bool(self._scheduler.has_requests() or self._core.batch_queue)

    def _add(self, turn):
        text = turn.prompt + turn.answer
        hashes, each = self._layout.hashes(text), self._layout.hash_tokens
        # Some requests end at their limit, which an asynchronous scheduler foresees.
        spare_tokens = 0 if len(turn.answer) == 1 or len(text) % 2 else 500
        request = self._open[turn.name] = Request(
            request_id=turn.name,
            prompt_token_ids=[TOKEN] * len(turn.prompt),
            sampling_params=vllm.SamplingParams(
                max_tokens=len(turn.answer) + spare_tokens,
                stop_token_ids=[STOP_TOKEN],
                detokenize=False,
                extra_args=turn.params and {"kv_transfer_params": turn.params},
            ),
            pooling_params=None,
            priority=turn.priority,
            block_hasher=lambda r: hashes[len(r.block_hashes) : r.num_tokens // each],
        )
        request.contents = self._layout.hashes(text, self._salt) if self._salt else hashes
        request.turn, request.end, request.hit_tokens = turn, len(text), None
        request.known_tokens, request.arrived_at = len(turn.prompt), time.monotonic()
        self._core.add_request(*self._core.preprocess_add_request(request))

    def _response(self, output):
        request = self._open.pop(output.request_id)
        assert request.num_tokens == request.end, f"a request has ended as {request.status.name}"
        self._counts.update(
            requests=1, prompt_tokens=request.num_prompt_tokens, hit_tokens=request.hit_tokens
        )
        return Response(request.request_id, request.hit_tokens, output.kv_transfer_params)

    def describe(self):
        states = [request.status.name for request in self._open.values()]
        counted = {state: states.count(state) for state in states}
        return f"{self._pool.get_num_free_blocks()} blocks are free; requests: {counted}"

    def counts(self):
        self._counts.update(self._transfers.take_counts())
        return self._counts
