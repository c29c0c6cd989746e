"""Events as lines of a log: words with fields behind them, or JSON."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime

from p2pkv.monitoring.reports import Event

log = logging.getLogger("p2pkv.events")

FIELDS = ("event", "node", "bucket", "epoch")


def write(event: Event) -> None:
    """The fields are attributes of the record, too, for the handlers of an embedding program."""
    level = getattr(logging, event.level.upper())
    if log.isEnabledFor(level):
        fields = _fields(event)
        pairs = " ".join(f"{name}={value}" for name, value in fields.items())
        log.log(level, "%s [%s]", event.message, pairs, extra={**fields, "words": event.message})


def _fields(source: object) -> dict[str, object]:
    return {name: value for name in FIELDS if (value := getattr(source, name, None)) is not None}


class JsonFormatter(logging.Formatter):
    """One object a line, each with the ``constant`` fields."""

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
