"""Executes the runs. This process owns the nodes, so an engine that crashes leaves none behind."""

from __future__ import annotations

import json
import re
import tempfile
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from lib.compare.processes import StoreFailed
from lib.contest.busy.servers import ForkServer
from lib.cost import meter, nodes
from lib.cost.report import Outcome
from lib.cost.workloads import Run
from lib.earlier import CURRENT
from lib.playback.hosts import LOG_TAIL_CHARACTERS, VARIABLES
from p2pkv.errors import P2PKVError

RUN_TIMEOUT_S = 1800.0
FAILURES = StoreFailed, P2PKVError, TimeoutError, AssertionError
"""These end only their own run. A cluster raises AssertionError if a node dies."""


class Runner:
    def __init__(self, stack: ExitStack, logs: Path | None) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._logs = logs or self._folder
        self._logs.mkdir(parents=True, exist_ok=True)
        variables = VARIABLES | {
            "LD_PRELOAD": str(meter.build(self._folder)),
            "VLLM_LOGGING_LEVEL": "ERROR",
            "TMPDIR": str(self._folder),  # An engine leaves files there.
        }
        module = f"{__package__}.forks"
        self._forks = ForkServer(stack, self._folder / "forks", CURRENT, module, variables)

    def outcomes(self, runs: Sequence[Run], jobs: int) -> Iterator[tuple[Run, Outcome]]:
        """Yields the outcomes in the order of the runs, of which up to ``jobs`` overlap."""
        started: deque[tuple[Run, Callable[[], Outcome]]] = deque()
        for number, run in enumerate(runs, 1):
            started.append((run, self._start(number, run)))
            while len(started) >= jobs or (started and number == len(runs)):
                oldest, finish = started.popleft()
                yield oldest, finish()

    def _start(self, number: int, run: Run) -> Callable[[], Outcome]:
        """Returns a function that waits for the run's outcome, and ends its processes."""
        name = re.sub(r"\W+", "_", f"{number} {run.title[-80:]} {run.seed}")
        log, result = self._logs / f"{name}.log", self._folder / f"{number}.json"
        log.write_text("")
        own = self._stack.enter_context(ExitStack())
        try:
            cluster = nodes.start(own, run, log) if run.arm.is_ours else None
            fork = self._forks.fork(own, "measure", log, str(result), run, cluster)
        except FAILURES as e:
            own.close()
            problem = str(e)
            return lambda: problem

        def finish() -> Outcome:
            try:
                with own:
                    fork.wait_for(result.exists, "the engine gave no result", RUN_TIMEOUT_S)
            except FAILURES as e:
                return f"{e}\n{log.read_text(errors='replace')[-LOG_TAIL_CHARACTERS:]}"
            return Counter(json.loads(result.read_text()))

        return finish
