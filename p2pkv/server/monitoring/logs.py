"""Writes events to the log, either as text followed by fields or as JSON."""

from __future__ import annotations

import json
import logging
import sys
import threading
from datetime import UTC, datetime
from typing import Any

from p2pkv.server.monitoring import stderr
from p2pkv.server.monitoring.formatting import printable
from p2pkv.server.monitoring.reports import Event

log = logging.getLogger("p2pkv.events")

FIELDS = ("event", "node", "bucket", "epoch", "engine")


def write(event: Event) -> None:
    """Logs an event. Its fields also become LogRecord attributes, for custom log handlers."""
    level = getattr(logging, event.level.upper())
    if log.isEnabledFor(level):
        fields = _fields(event)
        pairs = " ".join(f"{name}={value}" for name, value in fields.items())
        log.log(level, "%s [%s]", event.message, pairs, extra={**fields, "words": event.message})


def _fields(source: object) -> dict[str, object]:
    return {name: value for name in FIELDS if (value := getattr(source, name, None)) is not None}


def start(form: str, level: str = "warning", **constant: str) -> None:
    """Sends this process's log to stderr, as ``text`` or ``json``.

    With ``json``, every line includes the ``constant`` fields. Python warnings and uncaught
    exceptions then also go through the logger, so that they are JSON too.
    """
    stderr.make_non_blocking()
    handler, as_json = logging.StreamHandler(sys.stderr), form == "json"
    handler.setFormatter(JsonFormatter(**constant) if as_json else TextFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=as_json)
    if as_json:
        logging.captureWarnings(True)
        sys.excepthook = _log_uncaught
        threading.excepthook = _log_failure
        sys.unraisablehook = _log_failure


def _log_failure(failure: Any) -> None:
    _log_uncaught(failure.exc_type, failure.exc_value, failure.exc_traceback)


def _log_uncaught(kind: Any, error: Any, traceback: Any) -> None:
    if not issubclass(kind, SystemExit):
        logging.getLogger("p2pkv").error("uncaught %r", error, exc_info=(kind, error, traceback))


class TextFormatter(logging.Formatter):
    """Formats each message as one line by escaping control characters. Tracebacks are unchanged."""

    def __init__(self) -> None:
        line = "%(asctime)s.%(msecs)03d %(levelname)-7s %(name)s: %(message)s"
        super().__init__(line, "%Y-%m-%d %H:%M:%S")

    def formatMessage(self, record: logging.LogRecord) -> str:
        return printable(super().formatMessage(record))


class JsonFormatter(logging.Formatter):
    """Writes each message as one line of JSON, which includes the ``constant`` fields."""

    def __init__(self, **constant: str) -> None:
        super().__init__()
        self._constant = constant

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": getattr(record, "words", None) or record.getMessage(),
            **self._constant,
            **_fields(record),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)
