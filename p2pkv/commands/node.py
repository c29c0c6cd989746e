"""``p2pkv node`` runs one node in this process."""

from __future__ import annotations

import os
from typing import Annotated, Any

import typer

from p2pkv.commands.help_pages import PlainCommand
from p2pkv.commands.output import USAGE, Failure
from p2pkv.commands.parameters import (
    Json,
    dotted,
    field_explanations,
    field_options,
    option,
    with_parameters,
)
from p2pkv.config import NodeConfig, config_sources, load

LEVELS = ("debug", "info", "warning", "error")
LogLevel = Annotated[str, typer.Option(metavar="|".join(LEVELS), help="The lowest level to log.")]
LogFormat = Annotated[
    str, typer.Option(metavar="text|json", help="The format of the log on stderr.")
]

_FILE = option("config", str | None, "--config", metavar="FILE", help="A TOML file of settings.")


class NodeCommand(PlainCommand):
    """Adds each NodeConfig field's docstring to the help text of its option."""

    def explanations(self) -> dict[str, str]:
        return field_explanations(NodeConfig)


def _collect(given: dict[str, Any]) -> NodeConfig:
    file = given.pop("config")
    if os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):
        # systemd has read p2pkv.env. Its own variables, such as those of DefaultEnvironment, have
        # capitals.
        names = filter(str.islower, os.environ)
        config_sources.check_prefixes(NodeConfig, names, "the service's environment file")
    return load(NodeConfig, dotted(given), file)


@with_parameters([_FILE, *field_options(NodeConfig)], _collect)
def node(
    config: NodeConfig,
    *,
    log_level: LogLevel = "info",
    log_format: LogFormat = "text",
    as_json: Json = False,
) -> None:
    """Run one node of a cluster in the foreground. Usually each host runs one.

    Each setting comes from the first of these sources that sets it: its option, its environment
    variable, the --config file, its default. Write sizes as 4096, 64MiB or 1g. Most nodes need only
    --etcd-endpoints, --bind, --key-file and --memory-limit-bytes.

    On SIGTERM the node hands all its buckets over to the other nodes and then stops. It exits with
    code 1 if the other nodes have not accepted the buckets within --drain-timeout-s, or had no room
    for all values. On SIGINT or a second SIGTERM it stops immediately, and the values in its memory
    are lost.

    With --on-stop=keep the node prepares a warm restart and moves no values. On SIGTERM it hands
    its buckets to their backups, and the cluster waits --restart-timeout-s for it. Its values stay
    on the host, also on SIGINT.

    With --json it prints {"event": "ready", "member", "endpoint", "pid", "http"} when it starts to
    serve, and {"event": "stopped", "drained"} when it has stopped. That event also has
    "restarting": true if the node has stopped for a restart.
    """
    from p2pkv.commands.serving import run

    if log_level not in LEVELS:
        raise Failure(f"--log-level = {log_level!r}: must be one of {', '.join(LEVELS)}", USAGE)
    if log_format not in ("text", "json"):
        raise Failure(f"--log-format = {log_format!r}: must be text or json", USAGE)
    run(config, as_json, log_level, log_format)
