"""Reports an engine's hit, load, save and drop counters to a node, for the cluster's metrics."""

from __future__ import annotations

import re
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from random import SystemRandom
from typing import cast

from p2pkv.adapters.keys import PLACED, BlockKeys, Fingerprint
from p2pkv.client import Client
from p2pkv.client_access import Key
from p2pkv.errors import P2PKVError
from p2pkv.protocol.vllm_usage import REPORT_NAMES_MAX
from p2pkv.protocol.wire import Usage

EVERY_S = 2.0
TIMEOUT_S = 0.25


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
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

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

    def add_counts(self, counts: Mapping[str, int]) -> None:
        """Adds to the counters that ``wire.USAGE`` names."""
        with self._lock:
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
        self._report()

    def _report(self) -> None:
        for take in self._sources:
            self.add_counts(take())
        with self._lock:
            pending = list((+self._counts).items())
        names = self._names or ("none", self.model[-256:])
        with suppress(P2PKVError):
            for start in range(0, len(pending), REPORT_NAMES_MAX):
                counts = dict(pending[start : start + REPORT_NAMES_MAX])
                if not self._client.report_usage(Usage(*names, counts), timeout=TIMEOUT_S):
                    return
                with self._lock:
                    self._counts.subtract(counts)

    def close(self, timeout_s: float) -> bool:
        """Reports the remaining counts, and returns True if the thread exited in time."""
        with self._lock:
            self._closed.set()
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self._thread is None or not self._thread.is_alive()
