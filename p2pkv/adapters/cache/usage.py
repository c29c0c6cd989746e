"""Reports an engine, its counters and its requests to a node, for the cluster's monitoring."""

from __future__ import annotations

import os
import re
import secrets
import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from random import SystemRandom
from typing import Any, cast

from msgspec.structs import replace

from p2pkv._version import __version__
from p2pkv.adapters.keys import PLACED, BlockKeys, Fingerprint
from p2pkv.client import Client
from p2pkv.client_access import Key
from p2pkv.errors import P2PKVError
from p2pkv.protocol.vllm_usage import REPORT_NAMES_MAX
from p2pkv.protocol.wire import (
    ENGINE_HEARTBEAT_S,
    REPORT_REQUESTS_MAX,
    EngineInfo,
    RequestUsage,
    Usage,
)

EVERY_S = 2.0
TIMEOUT_S = 0.25
REQUESTS_MAX = 4096
"""Only the latest of the requests that await their report are kept. Their counts are not lost."""


class Reporter:
    """Counts an engine's usage, and reports it from a thread that starts on first use.

    Counting is thread-safe and never waits for a report.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self.model = ""
        """Overrides the fingerprint's model name as the metrics' model label."""
        self._names: tuple[str, str] | None = None
        self._of_first_rank = re.compile(b"").match
        self._block_tokens = 0
        self._lock = threading.Lock()
        self._counts: Counter[str] = Counter()
        self._sources: list[Callable[[], Mapping[str, int]]] = []
        self._engine: EngineInfo | None = None
        self._facts: dict[str, Any] = {}
        self._requests: deque[RequestUsage] = deque(maxlen=REQUESTS_MAX)
        self._reported: tuple[object, float] = None, 0.0
        """What the last report has said of the engine, and when."""
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def list_engine(self, software: str, host: str = "") -> None:
        """Makes the cluster list this process as an engine, which then reports even when idle."""
        host, pid = (host or socket.gethostname())[:256], os.getpid()
        self._engine = EngineInfo(secrets.token_hex(8), host, pid, software, __version__)
        self.add_counts({})  # Starts the thread.

    def describe(self, **facts: Any) -> None:
        """Sets fields of the engine's ``wire.EngineInfo``."""
        self._facts.update(facts)

    def count_as(self, fingerprint: Fingerprint, *, tokens: bool = True) -> None:
        """Labels subsequent usage reports with this fingerprint's digest and model name.

        With ``tokens=False``, this process counts keys but no tokens. Use it if another process of
        the engine reports the same keys, so that their tokens are not counted twice.
        """
        self._names = fingerprint.digest(), (self.model or fingerprint.model)[-256:]
        prefix = re.escape(BlockKeys(fingerprint).prefix.encode())
        self._of_first_rank = re.compile(rb"%s([^@]*%s})?0\." % (prefix, PLACED)).match
        self._block_tokens = fingerprint.block_tokens if tokens else 0

    def count(self, keys: Sequence[Key], **outcomes: int) -> None:
        """Counts how many of the keys were ``found``, ``missed``, ``saved`` or ``dropped``.

        A block has one key per rank. To count its tokens only once, they are attributed to rank 0's
        key.
        """
        blocks = self._blocks(keys) if any(outcomes.values()) else 0
        for outcome, number in outcomes.items():
            self.add(outcome, number, blocks * number // len(keys) if blocks else 0)

    @property
    def counts_tokens(self) -> bool:
        return bool(self._block_tokens)

    def tokens(self, keys: Sequence[Key]) -> int:
        """Returns the number of tokens in these keys' blocks, counting only keys of rank 0."""
        return self._blocks(keys) * self._block_tokens

    def _blocks(self, keys: Sequence[Key]) -> int:
        first = self._of_first_rank
        if not self._block_tokens:
            return 0
        if set(map(type, keys)) == {bytes}:  # The usual save needs no loop in Python.
            return len(keys) - list(map(first, cast("Sequence[bytes]", keys))).count(None)
        return sum([type(key) is bytes and first(key) is not None for key in keys])

    def add(self, outcome: str, keys: int, blocks: int) -> None:
        if keys:
            tokens = blocks * self._block_tokens
            self.add_counts({f"{outcome}_keys": keys, f"{outcome}_tokens": tokens})

    def add_counts(self, counts: Mapping[str, int], request: RequestUsage | None = None) -> None:
        """Adds to the counters that ``wire.USAGE`` names, for a ``request`` or for none."""
        with self._lock:
            if request:
                self._requests.append(request)
            for name, count in counts.items():
                self._counts[name] = self._counts.get(name, 0) + count
            if self._thread is None and not self._closed.is_set():
                self._thread = threading.Thread(target=self._run, name="p2pkv-usage", daemon=True)
                self._thread.start()

    def add_source(self, take: Callable[[], Mapping[str, int]]) -> None:
        """Makes the reporting thread add the counts that ``take`` returns before each report.

        This is meant for p2pkv's own adapters.
        """
        self._sources.append(take)
        self.add_counts({})  # Starts the thread.

    def _run(self) -> None:
        while not self._closed.wait(EVERY_S * SystemRandom().uniform(0.5, 1.0)):
            self._report()
        self.describe(is_stopping=True)
        self._report()

    def _report(self) -> None:
        for take in self._sources:
            self.add_counts(take())
        with self._lock:
            pending, requests = list((+self._counts).items()), list(self._requests)
        names = self._names or ("none", self.model[-256:])
        engine = self._engine and replace(self._engine, **self._facts)
        (said, said_at), now = self._reported, time.monotonic()
        is_due = engine and ((names, engine) != said or now - said_at >= ENGINE_HEARTBEAT_S)
        with suppress(P2PKVError):
            while pending or requests or is_due:
                counts, some = dict(pending[:REPORT_NAMES_MAX]), requests[:REPORT_REQUESTS_MAX]
                usage = Usage(*names, counts, engine, some)
                if not self._client.report_usage(usage, timeout=TIMEOUT_S):
                    return
                del pending[: len(counts)], requests[: len(some)]
                self._reported, is_due = ((names, engine), now), False
                self._forget(counts, some)

    def _forget(self, counts: Mapping[str, int], requests: Sequence[RequestUsage]) -> None:
        with self._lock:
            self._counts.subtract(counts)
            for request in requests:
                # A full queue may have dropped it meanwhile.
                if self._requests and self._requests[0] is request:
                    self._requests.popleft()

    def close(self, timeout_s: float) -> bool:
        """Reports the remaining counts, and returns True if the thread exited in time."""
        with self._lock:
            self._closed.set()
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self._thread is None or not self._thread.is_alive()
