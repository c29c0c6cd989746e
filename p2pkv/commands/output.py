"""Prints the output of commands, as tables and sentences or as JSON, and defines exit codes."""

from __future__ import annotations

import functools
import inspect
import logging
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from p2pkv import errors
from p2pkv.server.monitoring.formatting import printable
from p2pkv.server.monitoring.formatting import size as size

OK = 0
FAILED = 1
USAGE = 2
MISS = 3
UNREACHABLE = 4
INDETERMINATE = 5
INTERRUPTED = 130

EXIT_CODES = {
    OK: "done",
    FAILED: "the operation failed, or a check found a problem",
    USAGE: "an invalid option or configuration; nothing was done",
    MISS: "the key, node or cluster was not found",
    UNREACHABLE: "etcd or the nodes could not be reached, or may not serve, before the deadline",
    INDETERMINATE: "a write was sent but got no response: it may or may not have taken effect",
    INTERRUPTED: "interrupted",
}

_CODES: list[tuple[type[BaseException], int]] = [
    (errors.Miss, MISS),
    (errors.ClusterMismatch, USAGE),
    (errors.PermissionDenied, USAGE),
    (errors.InvalidArgument, USAGE),
    (errors.Unreachable, UNREACHABLE),
    (errors.AuthorityUnavailable, UNREACHABLE),
    (errors.DeadlineExceeded, UNREACHABLE),
    (errors.Stalled, UNREACHABLE),
    (errors.Indeterminate, INDETERMINATE),
]

PROGRESS_AFTER_S = 1.0
PIPE_WIDTH = 1 << 16
"""The line width when stdout is not a terminal. It is so large that tables are never shortened."""


class Failure(Exception):
    """An error that makes a command print its message and exit with ``code``."""

    def __init__(self, message: str, code: int = FAILED) -> None:
        super().__init__(message)
        self.code = code


def exit_code(error: BaseException) -> int:
    """Returns the exit code that stands for ``error``."""
    if isinstance(error, Failure):
        return error.code
    if isinstance(error, errors.BatchError):
        if error.indeterminate:
            return INDETERMINATE
        return UNREACHABLE if set(map(exit_code, error.failures)) == {UNREACHABLE} else FAILED
    return next((code for kind, code in _CODES if isinstance(error, kind)), FAILED)


def command(function: Callable[..., None]) -> Callable[..., None]:
    """Wraps a command so that its errors become a message on stderr and an exit code.

    With ``--json``, the error is also printed to stdout as ``{"error", "message", "exit_code"}``.
    With ``--log-format json``, the message on stderr is a JSON log line.
    """

    @functools.wraps(function)
    def run(*args: Any, **given: Any) -> None:
        logs_json = given.get("log_format") == "json"
        if logs_json:  # Reading the configuration can already warn, or fail.
            from p2pkv.server.monitoring import logs

            logs.start("json")
        try:
            function(*args, **given)
        except Exception as error:
            cause = _cause(error)
            if cause is None:
                raise
            code = exit_code(cause)
            if logs_json:
                logging.getLogger("p2pkv").error("%s", cause)
            else:
                say(f"p2pkv: {cause}")
            if given.get("as_json"):
                print_json(error_json(cause))
            sys.exit(code)

    signature = inspect.signature(function, eval_str=True)
    run.__signature__ = signature  # type: ignore[attr-defined]
    return run


def _cause(error: Exception) -> Exception | None:
    """Returns the error to show to the operator, or None for a bug, which needs a traceback."""
    if isinstance(error, ExceptionGroup):
        causes = [_cause(inner) for inner in error.exceptions]
        return None if None in causes else causes[0]
    if isinstance(error, errors.P2PKVError | Failure):
        return error
    if isinstance(error, OSError) and not isinstance(error, BrokenPipeError):
        return Failure(str(error))
    return None


def error_json(error: Exception) -> dict[str, Any]:
    return {"error": type(error).__name__, "message": str(error), "exit_code": exit_code(error)}


def print_json(value: Any) -> None:
    """Prints one line of JSON on stdout."""
    import msgspec

    sys.stdout.write(msgspec.json.encode(value).decode() + "\n")
    sys.stdout.flush()


def say(text: str) -> None:
    """Prints a message on stderr, where it does not mix with the output."""
    sys.stderr.writelines(printable(line) + "\n" for line in text.split("\n"))
    sys.stderr.flush()


def print_line(*fields: object) -> None:
    """Prints the fields as one tab-separated line on stdout, escaping any control characters."""
    print("\t".join(printable(str(field)) for field in fields))


def print_table(
    title: str,
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    optional: Sequence[str] = (),
    prose: str | None = None,
) -> None:
    """Prints a table on stdout. ``FittedTable`` explains the arguments."""
    from rich.console import Console
    from rich.text import Text

    from p2pkv.commands.tables import FittedTable

    console = Console(width=None if sys.stdout.isatty() else PIPE_WIDTH)
    if title:
        console.print(Text(printable(title), "bold"))
    console.print(FittedTable(columns, rows, optional=optional, prose=prose), crop=False)
    console.print()


@contextmanager
def progress(text: str) -> Iterator[Callable[[str], None]]:
    """Shows a spinner once the block has run for a second, if stderr is a terminal.

    Yields a function that replaces the spinner's text.
    """
    if not sys.stderr.isatty():
        yield lambda text: None
        return
    from rich.console import Console

    status = Console(stderr=True).status(text)
    timer = threading.Timer(PROGRESS_AFTER_S, status.start)
    timer.daemon = True
    timer.start()
    try:
        yield status.update
    finally:
        timer.cancel()
        timer.join()
        status.stop()
