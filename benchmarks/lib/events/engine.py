"""An engine without a model, in its own process and with the default timeouts."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Sequence
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from modelless import ModellessEngine

from lib.events.timeouts import LookupTimeouts
from lib.events.warm import ResidentPages, fill_searches, grow_interned_strings, return_large_tables
from lib.fleet_traffic import SYSTEM_PROMPT, OwnCache
from p2pkv.adapters.vllm.options import Options

START_TIMEOUT_S = 120.0
ANSWER_TIMEOUT_S = 30.0
SHIPPED = {"cache": {}, "connect_timeout_s": Options().connect_timeout_s}


class Shape(NamedTuple):
    """The sizes of a fleet's memory and blocks."""

    node_blocks: int
    longest_prompt: int
    block_bytes: int
    shards: int = 1


class Answer(NamedTuple):
    """The counts are blocks."""

    own: int = 0
    loaded: int = 0
    local: int = 0
    """So many of the loaded ones came from the engine's host."""
    saved: int = 0
    wrong: int = 0
    timed_out: bool = False
    """True if the request's lookup has timed out, wholly or in part."""


class EngineFailed(Exception):
    """The engine has ended or hangs. Its log may say why."""


class EngineProcess:
    """``options`` are those of the connector. Any thread may use it."""

    def __init__(self, shape: Shape, log: Path, **options: Any) -> None:
        self._arguments = shape, log, options
        self._lock = threading.Lock()
        self._process: Any = None
        self.is_up = False
        """True from ``wait_started`` until ``stop``, even if the process has failed."""

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self) -> None:
        context = get_context("spawn")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_main, args=(theirs, *self._arguments), daemon=True)
        self._process.start()
        theirs.close()

    def wait_started(self) -> None:
        self._receive(START_TIMEOUT_S)
        self.is_up = True

    def stop(self) -> None:
        """Kills the process between two requests."""
        with self._lock:
            self.is_up = False
            if self._process is not None:
                self._process.kill()
                self._process.join()
                self._pipe.close()

    def serve(self, names: Sequence[bytes]) -> Answer | None:
        """Returns None if the engine was stopped. Raises EngineFailed."""
        return self._ask(names)

    def nodes_of_system_prompt(self) -> list[str]:
        """Returns the node of each block of it that the engine can load."""
        return self._ask(None) or []

    def _ask(self, names: Sequence[bytes] | None) -> Any:
        with self._lock:
            if not self.is_up:
                return None
            try:
                self._pipe.send(names)
            except OSError:
                raise EngineFailed("the engine has ended") from None
            return self._receive(ANSWER_TIMEOUT_S)

    def _receive(self, timeout_s: float) -> Any:
        try:
            if self._pipe.poll(timeout_s):
                return self._pipe.recv()
        except (EOFError, OSError):
            raise EngineFailed("the engine has ended") from None
        self._process.kill()  # Its late answer would be taken for the next one.
        raise EngineFailed(f"the engine has not answered in {timeout_s:.0f} s")


def _main(pipe: Connection, shape: Shape, log: Path, options: dict[str, Any]) -> None:
    os.setsid()  # An interrupt is for the parent, which ends this process.
    logging.basicConfig(filename=log, level=logging.INFO, format="%(asctime)s %(message)s")
    return_large_tables()
    fill_searches()
    pages = ResidentPages(shape.longest_prompt + 1, shape.block_bytes, shape.shards)
    engine, cached = ModellessEngine(pages, **SHIPPED, **options), OwnCache(shape.node_blocks)
    timeouts = LookupTimeouts(engine.cache)
    grow_interned_strings()
    pipe.send(None)
    while True:
        try:
            names = pipe.recv()
        except EOFError:
            return
        if names is None:
            pipe.send(engine.nodes(engine.serve(SYSTEM_PROMPT, saves=False).loaded))
            continue
        own = cached.prefix(names)
        timeouts.take()  # An earlier timeout is not this request's.
        loaded, saved, wrong = engine.serve(names, own)
        cached.add(names)
        local = sum(engine.cache.host.has(loaded))
        pipe.send(Answer(own, len(loaded), local, len(saved), wrong, timeouts.take()))
