"""Converts encoder outputs between a worker's device tensors and the store's tensor format."""

from __future__ import annotations

from typing import Any

import torch

from p2pkv.adapters import finite, logs
from p2pkv.adapters.blocks.plans import LOG
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.client_access import arrays, cuda, decode

_failure_log = FailureLog(logs.logger(LOG))


def to_device(stored: bytes, device: str) -> Any:
    """Returns the tensor of a value that the scheduler has checked."""
    header = decode(stored, len(stored), "an encoder's output")
    # The copy is writable, as torch demands.
    elements = bytearray(memoryview(stored)[len(stored) - header.layout.nbytes :])
    return arrays.host_array("torch", header, memoryview(elements)).to(device)


def save(cache: Cache, key: str, output: Any, ttl_s: float | None, tally: Tally) -> None:
    """Queues a put of the output. On a GPU, the step waits neither for its copy nor for the put."""

    def drop(why: str) -> None:
        cache.usage.count([key], dropped=1)
        _failure_log.report_dropped("put", why)

    try:
        on_host = output.detach().to("cpu", non_blocking=output.is_cuda, copy=True)
        copied = torch.cuda.current_stream().record_event() if output.is_cuda else None
    except RuntimeError as error:  # The host may be out of pinned memory.
        drop(str(error))
        return

    def put() -> None:
        if copied is not None:
            with cuda.beside_captures():
                copied.synchronize()
        if not finite.finite_rows(on_host).all():
            tally.add(encoder_nonfinite_outputs=1)
            drop("an encoder's output holds NaNs or infinities: check this GPU")
            return
        header, parts = arrays.host_parts(arrays.memory_of(on_host))
        value = [memoryview(header.encode()), *parts]
        _failure_log.report_outcomes("put", cache.store([key], [value], ttl=ttl_s, write_once=True))

    if not cache.store_pool.submit(Job(put, drop), on_host.nbytes):
        drop("the queue was full")
