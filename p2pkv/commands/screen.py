"""Draws the screen of ``p2pkv top``."""

from __future__ import annotations

import asyncio
import os
import sys
import termios
import time
import tty
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from p2pkv.commands.tables import FittedTable
from p2pkv.server.monitoring.formatting import by_state, local_fraction_in_words, printable, size
from p2pkv.server.monitoring.overview import Overview, disk_in_words, notable_first
from p2pkv.server.monitoring.reports import EngineUsage
from p2pkv.server.monitoring.shares import PromptTokens

_STYLES = {"ok": "green", "note": "dim", "warning": "yellow", "error": "red"}
_NODES = ("node", "state", "memory", "", "buckets", "busy", "gets/s", "puts/s", "version")
_NODES_OPTIONAL = ("version", "", "puts/s", "gets/s", "buckets", "busy", "memory")
_ENGINES = ("model", "fingerprint", "hits", "tokens loaded", "saved", "dropped")
_ENGINES_OPTIONAL = ("fingerprint", "dropped", "saved", "tokens loaded")
BAR = 8


def draw(shown: Overview, height: int = 1 << 20) -> RenderableType:
    """Returns the screen for an overview.

    If it is taller than ``height``, the oldest events and healthy nodes are the ones left out.
    """
    nodes = sorted(shown["nodes"], key=lambda node: node["state"] == "serving")
    most = height // 2
    if len(nodes) > most:
        nodes = notable_first(nodes)
    parts: list[RenderableType] = [
        Text(f"cluster {shown['cluster']}  {time.strftime('%H:%M:%S')}", "bold"),
        *_findings(shown),
        "",
        *map(Text, _totals(shown)),
        "",
        FittedTable(_NODES, map(_node, nodes[:most]), optional=_NODES_OPTIONAL),
    ]
    if rest := nodes[most:]:
        parts.append(f"and {len(rest)} more: {by_state(node['state'] for node in rest)}")
    if shown["engines"]:
        engines = [_engine(engine) for engine in shown["engines"]]
        parts += ["", *_table(_ENGINES, _ENGINES_OPTIONAL, engines, height // 8)]
    return Group(*parts, "", *_events(shown))


def draw_failure(error: Exception) -> RenderableType:
    return Text(printable(f"{error}; retrying"), "red")


def _findings(shown: Overview) -> Iterator[Text]:
    if shown["health"] == "ok" and not (shown["buckets"] and shown["buckets"].restarting):
        yield Text("all is well", "bold green")
    for finding in shown["grouped_findings"]:
        line = Text(printable(f"{finding.level}: {finding}"))
        line.stylize(_STYLES[finding.level], 0, len(line) - len(printable(finding.remedy)))
        yield line


def _totals(shown: Overview) -> Iterator[str]:
    rates, totals = shown["rates"], shown["totals"]
    if (tokens := shown["prompt_tokens"]).total:
        yield f"hits     {tokens.share(tokens.own + tokens.loaded)} of prompt tokens"
        yield f"prompts  {tokens}"
        yield f"computed {tokens.reasons_in_words()}"
    else:
        yield f"hits     {_hits(shown)}"
    if shown["savings"]:
        yield f"engines  {shown['savings']}"
    if shown["local_share"] is not None:
        yield f"local    {local_fraction_in_words(shown['local_share'])}"
    yield f"gets     {rates['hits'] + rates['misses']:,.0f}/s, {size(rates['get_bytes'])}/s"
    yield f"puts     {rates['puts']:,.0f}/s, {size(rates['put_bytes'])}/s"
    yield (
        f"memory   {size(totals['memory_used_bytes'])} of {size(totals['memory_limit_bytes'])}; "
        f"{totals['objects']:,} values and copies, {rates['evictions']:,.0f} evicted/s"
    )
    if shown["transports"]["message"]:
        yield printable(f"network  {shown['transports']['message']}")
    if totals["disk_limit_bytes"]:
        yield f"disk     {disk_in_words(totals)}"
    if shown["buckets"]:
        yield f"buckets  {shown['buckets'].total}; {shown['moves']['message']}"
    if shown["balance"]:
        yield f"balance  {shown['balance']}"


def _hits(shown: Overview) -> str:
    """Returns the hit rate of adapters that see only lookups, or that of gets if none reports.

    The hit rate of gets is misleading for engines, which get only keys that a lookup has found.
    """
    found = sum(engine.counts["found_keys"] for engine in shown["engines"])
    missed = sum(engine.counts["missed_keys"] for engine in shown["engines"])
    if found + missed:
        return f"{_percentage(found, missed)} of engines' lookups"
    rates, totals = shown["rates"], shown["totals"]
    return (
        f"{_percentage(rates['hits'], rates['misses'])} of gets, "
        f"{_percentage(totals['hits_total'], totals['misses_total'])} since the start"
    )


def _node(node: dict[str, Any]) -> Sequence[str | Text]:
    if node["state"] == "serving":
        level = "ok"
    elif node["state"] in ("starting", "restarting"):
        level = "note"
    else:
        level = "warning" if node["serving"] else "error"
    who = node["member"] or node["endpoint"], Text(node["state"], _STYLES[level])
    if not node["reachable"]:
        return who
    used, rates = node["memory_used_bytes"], node["rates"]
    filled = round(BAR * used / node["memory_limit_bytes"])
    return (
        *who,
        Text.assemble(("|" * filled, "blue"), ("." * (BAR - filled), "dim")),
        size(used),
        f"{node['buckets_owned']}+{node['buckets_backed_up']}",
        "-" if node["load_ratio"] is None else f"{node['load_ratio']:.0%}",
        f"{rates['hits'] + rates['misses']:,.0f}",
        f"{rates['puts']:,.0f}",
        node["version"],
    )


def _engine(engine: EngineUsage) -> Sequence[str]:
    counts = engine.counts
    tokens = [f"{counts[f'{what}_tokens']:,}" for what in ("loaded", "saved", "dropped")]
    hits = _percentage(counts["found_keys"], counts["missed_keys"])
    if (prompts := PromptTokens.of([counts])).total:
        hits = prompts.share(prompts.own + prompts.loaded)
    return engine.model, engine.fingerprint, hits, *tokens


def _events(shown: Overview) -> Iterator[Text]:
    for event in shown["events"]:
        when = time.strftime("%b %d %H:%M:%S  ", time.localtime(event.time))
        yield Text.assemble((when, "dim"), (printable(event.message), _STYLES.get(event.level, "")))


def _percentage(part: float, rest: float) -> str:
    return f"{part / (part + rest):.1%}" if part + rest else "-"


def _table(
    columns: Sequence[str], optional: Sequence[str], rows: Sequence[Sequence[object]], most: int
) -> Iterator[RenderableType]:
    yield FittedTable(columns, rows[:most], optional=optional)
    if len(rows) > most:
        yield f"and {len(rows) - most} more"


@contextmanager
def cancelled_by_q() -> Iterator[None]:
    """Makes the key q cancel the current task while the block runs, if stdin is a terminal."""
    if not sys.stdin.isatty():
        yield
        return
    loop, task, keyboard = asyncio.get_running_loop(), asyncio.current_task(), sys.stdin.fileno()

    def pressed() -> None:
        # EOF also cancels the task, because b"" is a substring of b"qQ".
        if os.read(keyboard, 1) in b"qQ" and task is not None:
            task.cancel()

    mode = termios.tcgetattr(keyboard)
    tty.setcbreak(keyboard)
    loop.add_reader(keyboard, pressed)
    try:
        yield
    finally:
        loop.remove_reader(keyboard)
        termios.tcsetattr(keyboard, termios.TCSADRAIN, mode)
