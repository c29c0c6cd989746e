"""Checks the inference engines installed in this Python environment, for ``p2pkv doctor``."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from queue import Empty, SimpleQueue

from p2pkv.commands.checks import DoctorCheck
from p2pkv.engine_fit.versions import (
    SUPPORTED,
    EngineVerdict,
    folder_of,
    verdict,
    version_of,
    way_out,
)

READ_TIMEOUT_S = 30.0


def engines() -> Iterator[DoctorCheck]:
    """Yields a compatibility check per installed engine, or one "ok" check if there is none.

    An incompatible engine produces a note rather than a failure, because container images often
    include engines that are never used with p2pkv.
    """
    installed = [engine for engine in SUPPORTED if folder_of(engine)]
    if not installed:
        titles = ", ".join(supported.title for supported in SUPPORTED.values())
        yield DoctorCheck("engines", "ok", f"this Python environment has none of {titles}")
    yield from map(_engine, installed)


def _engine(engine: str) -> DoctorCheck:
    """Runs the engine's startup compatibility check. It reads files and imports nothing."""
    response: SimpleQueue[EngineVerdict] = SimpleQueue()
    # The engine may be on a hung file system. Only a daemon thread lets the command exit then.
    threading.Thread(target=lambda: response.put(verdict(engine)), daemon=True).start()
    try:
        found = response.get(timeout=READ_TIMEOUT_S)
    except Empty:
        late = (
            f"the files of {SUPPORTED[engine].title} could not be read within {READ_TIMEOUT_S:g} s"
        )
        return DoctorCheck(engine, "note", late, "check the file system on which it is installed")
    if found.is_refused:
        return DoctorCheck(engine, "note", found.text, way_out(engine))
    return DoctorCheck(engine, "ok" if version_of(engine) else "note", found.text)
