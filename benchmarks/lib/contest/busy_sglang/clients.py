"""Sends the requests of a workload with SGLang's own client, to the engines round robin."""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Any

from sglang.benchmark import server_traffic
from sglang.benchmark.traffic_requests import (
    ASYNC_REQUEST_FUNCS,
    RequestFuncInput,
    async_request_sglang_generate,
)

from . import workloads
from .workloads import Setup


class Clients:
    def __init__(self, urls: Sequence[str], model: str, setup: Setup, seed: int) -> None:
        self._urls, self._model, self._setup, self._seed = urls, model, setup, seed
        self._sent: list[tuple[int, Any, Any]] = []
        """The engine, the request and its outcome."""

    def run(self) -> dict[str, list[Any]]:
        """Returns a list for each field that the report reads, with an item for each request."""
        if self._setup.turns:
            asyncio.run(self._talk_all())
        else:
            self._share_prefixes()
        engines, requests, outcomes = zip(*self._sent, strict=True)
        return {
            "engines": list(engines),
            "sizes": [(len(request.prompt), request.output_len) for request in requests],
            "output_lens": [each.output_len * each.success for each in outcomes],
            "start_times": [each.start_time for each in outcomes],
            "latencies": [each.latency for each in outcomes],
            "ttfts": [each.ttft for each in outcomes],
            "itls": [each.itl for each in outcomes],
            "errors": [each.error for each in outcomes],
        }

    async def _send(self, request: Any, turn: int) -> Any:
        engine = turn % len(self._urls)
        request = replace(request, api_url=f"{self._urls[engine]}/generate")
        outcome = await async_request_sglang_generate(request)
        self._sent.append((engine, request, outcome))
        return outcome

    def _arguments(self, *words: str) -> Any:
        common = ["--backend=sglang", f"--base-url={self._urls[0]}", f"--model={self._model}"]
        sys.argv = ["server_traffic", *common, *words]
        return server_traffic.parse_cli_args()

    def _share_prefixes(self) -> None:
        turns = itertools.count()
        chance = random.Random(self._seed)

        async def send(request_func_input: Any, pbar: Any) -> Any:
            length = chance.randint(*workloads.PREFIX_ANSWER_TOKENS)
            return await self._send(replace(request_func_input, output_len=length), next(turns))

        ASYNC_REQUEST_FUNCS["sglang"] = send
        arguments = self._arguments(
            "--dataset-name=generated-shared-prefix",
            "--tokenize-prompt",
            f"--gsp-num-groups={workloads.PREFIXES_PER_ENGINE * len(self._urls)}",
            f"--gsp-prompts-per-group={workloads.PROMPTS_PER_PREFIX}",
            f"--gsp-system-prompt-len={workloads.PREFIX_TOKENS}",
            f"--gsp-question-len={workloads.QUESTION_TOKENS}",
            f"--gsp-output-len={max(workloads.PREFIX_ANSWER_TOKENS)}",
            f"--max-concurrency={self._setup.clients}",
            f"--seed={self._seed}",
            "--warmup-requests=0",
            "--disable-tqdm",
            "--output-file=/dev/null",
        )
        server_traffic.run_benchmark(arguments)

    async def _talk_all(self) -> None:
        setup, arguments, chance = self._setup, self._arguments(), random.Random(self._seed)
        system = _text(chance, setup.system_tokens)
        idle = [
            self._conversation(number, system, arguments)
            for number in range(setup.clients + setup.idle_conversations)
        ]

        async def client(conversation: AsyncIterator[bool]) -> None:
            """Asks again at once, in the same conversation unless others are idle."""
            while True:
                if await anext(conversation, False):
                    idle.append(conversation)
                if not idle:
                    return
                conversation = idle.pop(chance.randrange(len(idle)))

        await asyncio.gather(*[client(idle.pop(0)) for _ in range(setup.clients)])

    async def _conversation(
        self, number: int, history: list[int], arguments: Any
    ) -> AsyncIterator[bool]:
        """Yields after each turn. A turn has all that was said, and goes to the next engine."""
        setup, chance = self._setup, random.Random(f"{self._seed} {number}")
        for turn in range(setup.turns):
            asked = workloads.QUESTION_TOKENS if turn else setup.first_tokens
            history, answer = history + _text(chance, asked), chance.randint(*setup.answer_tokens)
            request = RequestFuncInput(
                history, "", len(history), answer, self._model, None, None, {}, args=arguments
            )
            outcome = await self._send(request, number + turn)
            history = history + [int(word[1:]) for word in outcome.generated_text.split()]
            yield True


def _text(chance: random.Random, tokens: int) -> list[int]:
    return chance.choices(range(3, workloads.VOCABULARY), k=tokens)
