"""A multi-turn chat client, which includes each output in the next prompt.

The load generator of ``vllm bench serve`` has no multi-turn mode. This one sends and receives token
ids, so an output is fed back exactly as it was generated, and no process spends time on a
tokenizer.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any, NamedTuple

from ..serving import DIRECTLY
from .servers import ANSWER_TIMEOUT_S
from .turns import RANK_HEADER, Turn, clients_of, headers_of
from .workloads import MODEL, Request, Setup


class Exchange(NamedTuple):
    request: Request
    answer: list[int]
    began: float
    arrivals: list[float]
    """The parts of the answer arrived at these times."""
    ended: float
    error: str
    is_moved: bool = False


def result_of(exchanges: Sequence[Exchange]) -> dict[str, list[Any]]:
    """Returns the exchanges in the form that the load generator of ``vllm bench serve`` has."""
    return {
        "output_lens": [0 if each.error else len(each.answer) for each in exchanges],
        "start_times": [each.began for each in exchanges],
        "latencies": [each.ended - each.began for each in exchanges],
        "ttfts": [each.arrivals[0] - each.began if each.arrivals else 0.0 for each in exchanges],
        "itls": [[b - a for a, b in pairwise(each.arrivals)] for each in exchanges],
        "errors": [each.error for each in exchanges],
    }


class Chat:
    """Keeps the history of each session."""

    def __init__(self, url: str, system_prompt: list[int], setup: Setup) -> None:
        self._timeout_s, self._clients = ANSWER_TIMEOUT_S * setup.gpu_slowdown, clients_of(setup)
        self._url, self._system_prompt, self._setup = url, system_prompt, setup
        self._histories: dict[str, list[int]] = {}
        self._turns_sent: Counter[str] = Counter()

    def play(self, turns: Sequence[Turn]) -> list[Exchange]:
        """Has each free client send the first of the turns whose session awaits no answer."""
        waiting, exchanges = list(turns), []
        in_flight: set[str] = set()
        changed = threading.Condition()

        def take_turn() -> Turn | None:
            with changed:
                while waiting:
                    if turn := next((t for t in waiting if t.session not in in_flight), None):
                        waiting.remove(turn)
                        in_flight.add(turn.session)
                        return turn
                    changed.wait()
            return None

        def converse() -> None:
            while turn := take_turn():
                try:
                    exchanges.append(self._exchange(turn))
                finally:
                    with changed:
                        in_flight.remove(turn.session)
                        changed.notify_all()

        with ThreadPoolExecutor(self._clients) as threads:
            try:
                for client in [threads.submit(converse) for _ in range(self._clients)]:
                    client.result()
            finally:
                with changed:  # After an interrupt, the clients send nothing more.
                    waiting.clear()
        return exchanges

    def _exchange(self, turn: Turn) -> Exchange:
        history = self._histories.get(turn.session, self._system_prompt)
        request = Request(history + turn.question, turn.answer_tokens)
        headers = headers_of(self._setup, turn.session, self._turns_sent[turn.session])
        if self._setup.moves_last_turns:
            headers = {RANK_HEADER: str(int(turn.is_moved))}
        self._turns_sent[turn.session] += 1
        answer, arrivals, error, began = [], [], "", time.perf_counter()
        try:
            for tokens in self._stream(request, headers):
                arrivals.append(time.perf_counter())
                answer += tokens
        except (OSError, http.client.HTTPException, ValueError) as e:
            error = str(e) or repr(e)
        if not error and len(answer) != turn.answer_tokens:
            error = f"the answer has {len(answer)} tokens instead of {turn.answer_tokens}"
        self._histories[turn.session] = request.prompt + answer
        return Exchange(request, answer, began, arrivals, time.perf_counter(), error, turn.is_moved)

    def _stream(self, request: Request, headers: dict[str, str]) -> Iterator[list[int]]:
        """Yields the tokens of the answer as they arrive."""
        body = {
            "model": MODEL,
            "prompt": request.prompt,
            "max_tokens": request.answer_tokens,
            "temperature": 0,
            "ignore_eos": True,
            "stream": True,
            "return_token_ids": True,
        }
        post = urllib.request.Request(
            f"{self._url}/v1/completions",
            json.dumps(body).encode(),
            {"Content-Type": "application/json"} | headers,
        )
        with DIRECTLY.open(post, timeout=self._timeout_s) as response:
            for line in response:
                if not line.startswith(b"data: {"):
                    continue
                event = json.loads(line.removeprefix(b"data: "))
                if "error" in event:
                    raise ValueError(event["error"])
                yield from (c["token_ids"] for c in event["choices"] if c.get("token_ids"))
