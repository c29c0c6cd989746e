"""``p2pkv node``: one node in this process."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from p2pkv.commands.output import USAGE, Failure
from p2pkv.commands.parameters import Json, dotted, field_options, option, with_parameters
from p2pkv.config import NodeConfig, load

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
    from p2pkv.commands.serving import run

    if log_level not in LEVELS:
        raise Failure(f"--log-level = {log_level!r}: must be one of {', '.join(LEVELS)}", USAGE)
    if log_format not in ("text", "json"):
        raise Failure(f"--log-format = {log_format!r}: must be text or json", USAGE)
    run(config, as_json, log_level, log_format)
