"""Prefetches encoder outputs into the scheduler's memory before reporting them to vLLM as hits.

A hit cannot be retracted once it is reported: a worker that lacks the output crashes the engine. A
request therefore waits up to ``wait_s`` for its outputs. The fetched outputs are sent to the
workers in the step's connector metadata.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.vllm.encoder.names import NamedMedium
from p2pkv.adapters.vllm.options import EncoderOptions
from p2pkv.client_access import decode
from p2pkv.errors import P2PKVError, TensorMismatch

log = logs.logger(LOG)

FLOATS = ("float16", "bfloat16", "float32")


@dataclass
class OutputFetch:
    """The background fetch of the encoder output for one multimodal item of a request."""

    medium: NamedMedium
    deadline_ns: int
    size: int = 0
    """The output counts with this many bytes against ``fetched_bytes_max``."""
    key: str | None = None
    output: bytes | None = None
    """The stored tensor, or empty bytes if the engine only checks for its existence."""
    is_over: bool = False


class OutputFetches:
    """Tracks the encoder output fetches of all requests. Call it from the scheduler's thread.

    Each embedding (row) of an output has at least ``width`` elements of ``itemsize`` bytes; some
    models have more. If ``loads`` is False, it only checks whether outputs exist.
    """

    def __init__(
        self, cache: Cache, options: EncoderOptions, width: int, itemsize: int, *, loads: bool
    ) -> None:
        self._cache, self._options, self._loads = cache, options, loads
        self._width, self._row_bytes = width, width * itemsize if loads else 0
        self._failure_log = FailureLog(log)
        self._by_request: dict[str, dict[str, OutputFetch]] = {}
        self._bytes = 0

    def want(self, request: str, media: Mapping[str, NamedMedium], now: int) -> bool:
        """Starts fetching the outputs for ``media``, and drops the request's other fetches.

        Returns True once every fetch has finished or exceeded ``wait_s``.
        """
        fetches = self._by_request.pop(request, {})
        for name, fetch in list(fetches.items()):
            if name not in media or media[name].encoder != fetch.medium.encoder:
                self._bytes -= fetches.pop(name).size
                fetch.is_over = True
        for name, medium in media.items():
            if name not in fetches:
                fetches[name] = self._begin(medium, now)
        if fetches:
            self._by_request[request] = fetches
        return all(fetch.is_over or now >= fetch.deadline_ns for fetch in fetches.values())

    def of(self, request: str) -> Mapping[str, OutputFetch]:
        """Returns the request's fetches by vLLM's identifiers of their media."""
        return self._by_request.get(request, {})

    def keys_to_save(self, encoded: Mapping[str, Sequence[int]]) -> dict[str, str]:
        """Returns the store key of each item that this step encodes, by vLLM's media identifier.

        ``encoded`` maps each request id to the indices of those items in the request.
        """
        keys = {}
        for request, indices in encoded.items():
            for identifier, fetch in self.of(request).items():
                if fetch.medium.index_in_request not in indices:
                    continue
                if fetch.key:
                    keys[identifier] = fetch.key
                else:
                    self._failure_log.report_dropped(
                        "put", "its input was not hashed within wait_s"
                    )
        return keys

    def _begin(self, medium: NamedMedium, now: int) -> OutputFetch:
        fetch = OutputFetch(medium, now + clock.seconds(self._options.wait_s))
        size = medium.rows * self._row_bytes
        if fits := self._bytes + size <= self._options.fetched_bytes_max:
            fetch.size, self._bytes = size, self._bytes + size
        else:
            self._failure_log.report_dropped(
                "read", "pending outputs would exceed fetched_bytes_max"
            )

        def drop(why: str) -> None:
            fetch.is_over = True

        self._cache.submit_lookup(Job(partial(self._run, fetch, fits), drop))
        return fetch

    def _run(self, fetch: OutputFetch, fits: bool) -> None:
        try:
            if not fetch.is_over:
                fetch.key = fetch.medium.make_key()
                fetch.output = self._get(fetch.key, fetch.medium.rows) if fits else None
        except P2PKVError as error:
            self._failure_log.report_outcomes("an encoder's output", [error])
        finally:
            fetch.is_over = True

    def _get(self, key: str, rows: int) -> bytes | None:
        """Returns the stored output after validating its shape and dtype, or None for a miss.

        An existence check precedes the read, since it has a shorter timeout. Raises P2PKVError.
        """
        (outcome,) = self._cache.present([key], prefetch=True)
        if outcome is True:
            if not self._loads:
                return b""
            (outcome,) = self._cache.get([key])
        if isinstance(outcome, P2PKVError):
            raise outcome.with_traceback(None)
        if not isinstance(outcome, bytes):
            return None
        header = decode(outcome, len(outcome), key)
        if (
            header.shape[:-1] != (rows,)
            or header.shape[1] < self._width
            or header.dtype not in FLOATS
        ):
            raise TensorMismatch(f"{key}: is a tensor {header}, and not {rows} embeddings")
        return outcome
