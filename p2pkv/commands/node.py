"""``p2pkv node``: one node in this process."""

from __future__ import annotations

import faulthandler
import logging
import sys
from typing import Annotated, Any

import typer

from p2pkv.commands.output import FAILED, OK, USAGE, Failure, print_json
from p2pkv.commands.parameters import Json, dotted, field_options, option, with_parameters
from p2pkv.config import NodeConfig, load

STDERR = 2
LEVELS = ("debug", "info", "warning", "error")
LogLevel = Annotated[str, typer.Option(metavar="|".join(LEVELS), help="What goes to stderr.")]
LogFormat = Annotated[str, typer.Option(metavar="text|json", help="Of each line there.")]

_FILE = option("config", str | None, "--config", metavar="FILE", help="TOML file with the fields.")


def _collect(given: dict[str, Any]) -> NodeConfig:
    file = given.pop("config")
    return load(NodeConfig, dotted(given), file)


@with_parameters([_FILE, *field_options(NodeConfig)], _collect)
def node(
    config: NodeConfig,
    *,
    log_level: LogLevel = "info",
    log_format: LogFormat = "text",
    as_json: Json = False,
) -> None:
    """Run one node of a cluster in the foreground; one for each host is usual.

    Each field comes from its option, else from its environment variable, else from --config,
    else from its default. Sizes: 4096, 64MiB, 1g.

    SIGTERM hands all buckets over to the other nodes, then stops; with code 1 if they have not
    taken them after --drain-timeout-s.
    SIGINT, or a second SIGTERM, stops at once; what the node held is then lost.
    With --json a line {"event": "ready", "member", "endpoint", "pid", "http"} says when it serves,
    and {"event": "stopped", "drained"} that it has ended.
    """
    import asyncio

    from p2pkv.commands.serving import End, serve
    from p2pkv.node_thread import new_event_loop

    start_logging(log_level, log_format, config)
    faulthandler.enable(file=STDERR)  # should native code crash, it says where
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        end = runner.run(serve(config, as_json))
    if as_json:
        print_json({"event": "stopped", "drained": end is End.DRAINED})
    raise typer.Exit(FAILED if end is End.GAVE_UP else OK)


def start_logging(level: str, form: str, config: NodeConfig) -> None:
    """Lines on stderr."""
    from p2pkv.monitoring.logs import JsonFormatter

    if level not in LEVELS:
        raise Failure(f"--log-level = {level!r}: must be one of {', '.join(LEVELS)}", USAGE)
    if form not in ("text", "json"):
        raise Failure(f"--log-format = {form!r}: must be text or json", USAGE)
    handler = logging.StreamHandler(sys.stderr)
    if form == "json":
        handler.setFormatter(JsonFormatter(cluster=config.cluster, source=config.node_id))
    logging.basicConfig(
        level=level.upper(),
        handlers=[handler],
        format="%(asctime)s.%(msecs)03d %(levelname)-7s %(name)s: %(message)s",
        datefmt="%Y-%m-%d %H:%M:%S",
    )
