"""Sends the requests of a workload with SGLang's own client, and routes them to the engines."""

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

from . import lasting, workloads
from .lasting import Turn, text
from .workloads import Setup


class Clients:
    def __init__(self, urls: Sequence[str], model: str, setup: Setup, seed: int) -> None:
        self._urls, self._model, self._setup, self._seed = urls, model, setup, seed
        self._sent: list[tuple[int, Any, Any]] = []
        """The engine, the request and its outcome."""
        self._histories: dict[int, list[int]] = {}

    def run(self, warm_up: dict[str, list[Any]] | None) -> dict[str, list[Any]]:
        """Returns a list for each field that the report reads, with an item for each request.

        A lasting load sends its warm-up, or continues the conversations of that result.
        """
        if self._setup.is_lasting:
            plan = lasting.plan_of(self._setup, self._seed)
            self._histories = dict(warm_up["histories"]) if warm_up else {}
            asyncio.run(self._play(plan.measured if warm_up else plan.warm_up))
        elif self._setup.turns:
            asyncio.run(self._talk_all())
        else:
            self._share_prefixes()
        engines, requests, outcomes = zip(*self._sent, strict=True)
        return {
            "engines": list(engines),
            "sizes": [(len(request.prompt), request.output_len) for request in requests],
            # The client's own count takes a request that is aborted without output for complete.
            "output_lens": [len(each.generated_text.split()) * each.success for each in outcomes],
            "start_times": [each.start_time for each in outcomes],
            "latencies": [each.latency for each in outcomes],
            "ttfts": [each.ttft for each in outcomes],
            "itls": [each.itl for each in outcomes],
            "errors": [each.error for each in outcomes],
            "histories": list(self._histories.items()),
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
            f"--gsp-num-groups={workloads.PREFIXES_PER_ENGINE * self._setup.engines}",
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

    async def _ask(self, prompt: list[int], answer: int, route: int, arguments: Any) -> list[int]:
        """Returns the prompt with its answer."""
        request = RequestFuncInput(
            prompt, "", len(prompt), answer, self._model, None, None, {}, args=arguments
        )
        outcome = await self._send(request, route)
        return prompt + [int(word[1:]) for word in outcome.generated_text.split()]

    async def _play(self, waiting: list[Turn]) -> None:
        """Has each free client send the first of the turns whose conversation awaits no answer."""
        arguments, in_flight, changed = self._arguments(), set(), asyncio.Condition()

        async def client() -> None:
            while waiting:
                turn = next((each for each in waiting if each.conversation not in in_flight), None)
                if turn is None:
                    async with changed:
                        await changed.wait()
                    continue
                waiting.remove(turn)
                in_flight.add(turn.conversation)
                prompt = self._histories.get(turn.conversation, []) + turn.question
                route = turn.route(self._setup.is_sticky)
                history = await self._ask(prompt, turn.answer_tokens, route, arguments)
                self._histories[turn.conversation] = history
                in_flight.remove(turn.conversation)
                async with changed:
                    changed.notify_all()

        await asyncio.gather(*[client() for _ in range(self._setup.clients)])

    async def _talk_all(self) -> None:
        setup, arguments, chance = self._setup, self._arguments(), random.Random(self._seed)
        system = text(chance, setup.system_tokens)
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
            history, answer = history + text(chance, asked), chance.randint(*setup.answer_tokens)
            history = await self._ask(history, answer, number + turn, arguments)
            yield True
