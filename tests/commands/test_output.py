"""Tables keep names whole at any width, and logs keep their format."""

import io
import json
import logging
import subprocess
import sys

import pytest
from rich.console import Console

from p2pkv.commands import screen, status
from p2pkv.commands.tables import FittedTable
from p2pkv.protocol.wire import NodeStats
from p2pkv.server.monitoring.logs import TextFormatter
from p2pkv.server.monitoring.observation import Observation
from p2pkv.server.monitoring.overview import NODE_METRICS, overview
from p2pkv.server.monitoring.reports import NodeResponse
from p2pkv.types import Member

NAMES = ["gpu-node-17", "ip-10-0-1-23.eu-central-1.compute.internal", "n" * 64]


def cluster_of(name):
    labels = {"serving": "true", "version": "0.3.0"}
    stats = NodeStats(Member(name, 1), labels, dict.fromkeys(NODE_METRICS, 123_456))
    return overview(Observation("x", None, {"tcp://10.0.1.23:7400": NodeResponse(stats)}))


def drawn(what, width):
    console = Console(file=io.StringIO(), width=width)
    console.print(what, crop=False)
    return console.file.getvalue().splitlines()


def row_of(name, lines):
    (row,) = (line for line in lines if line.split()[:1] == [f"{name}@1"])
    return row


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("terminal", [True, False])
def test_status_shows_name_and_state_whole(name, terminal, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    status._print_status(cluster_of(name))
    row = row_of(name, capsys.readouterr().out.splitlines())
    assert "serving" in row
    assert len(row) <= 80 if terminal else "tcp://10.0.1.23:7400" in row


@pytest.mark.parametrize("name", NAMES)
def test_top_shows_name_and_state_whole(name):
    row = row_of(name, drawn(screen.draw(cluster_of(name)), 80))
    assert "serving" in row
    assert len(row) <= 80


@pytest.mark.parametrize("width", [20, 80])
def test_only_sentences_are_wrapped_and_no_word_is_lost(width):
    table = FittedTable(("check", "found"), [(NAMES[1], "word " * 30)], prose="found")
    lines = drawn(table, width)
    assert NAMES[1] in lines[1]
    assert " ".join(lines).count("word") == 30
    assert max(map(len, lines)) <= max(width, 64)


def test_a_message_of_the_text_log_is_one_line():
    record = logging.makeLogRecord({"msg": "model %s", "args": ("a\n\x1b[2J",)})
    assert TextFormatter().format(record).endswith(r"model a\n\x1b[2J")


@pytest.mark.processes
def test_warnings_and_uncaught_exceptions_are_logged_as_json():
    program = """
import threading, warnings
from p2pkv.server.monitoring import logs
logs.start("json")
warnings.warn("careful")
thread = threading.Thread(target=lambda: [][0])
thread.start()
thread.join()
type("Dropped", (), {"__del__": lambda self: {}[0]})()
1 / 0
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=False)
    lines = [json.loads(line) for line in done.stderr.splitlines()]
    said = " ".join(line.get("exception", line["message"]) for line in lines)
    for word in "careful", "IndexError", "KeyError", "ZeroDivisionError":
        assert word in said
