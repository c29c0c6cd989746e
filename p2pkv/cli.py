"""Defines the command ``p2pkv``. The subcommands are implemented in ``p2pkv.commands``.

Libraries that are slow to import, such as zmq, gRPC and numpy, are loaded only when a subcommand
needs them, so that ``p2pkv --help`` responds immediately.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Annotated

import typer

from p2pkv._version import __version__
from p2pkv.commands import (
    advise,
    bench,
    data,
    disk,
    doctor,
    drain,
    du,
    engines,
    forget,
    keys,
    memory,
    mooncake,
    node,
    replicas,
    ring,
    scrub,
    status,
    tenants,
    top,
    trace,
    up,
)
from p2pkv.commands.help_pages import SETTINGS, PlainCommand, PlainGroup
from p2pkv.commands.hosts import commands as hosts
from p2pkv.commands.output import EXIT_CODES, INTERRUPTED, command
from p2pkv.host import descriptors

_EPILOG = "Exit codes: " + "; ".join(f"{code} {text}" for code, text in EXIT_CODES.items()) + "."

app = typer.Typer(
    name="p2pkv",
    cls=PlainGroup,
    rich_markup_mode=None,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings=SETTINGS,
    epilog=_EPILOG,
)


def _show_version(wanted: bool) -> None:
    if wanted:
        typer.echo(__version__)
        raise typer.Exit


@app.callback()
def options(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version."),
    ] = False,
) -> None:
    """A peer-to-peer store for the KV cache of LLM inference.

    To try it, run `p2pkv up --detach`, `p2pkv status` and `p2pkv down`. `p2pkv COMMAND --help`
    explains a command.

    A node is a process that holds values. Keys are hashed into buckets, and etcd records which
    nodes hold each bucket.
    """


def _add(
    group: typer.Typer, name: str, function: Callable[..., None], heading: str | None = None
) -> None:
    kind = node.NodeCommand if function is node.node else PlainCommand
    group.command(name, cls=kind, rich_help_panel=heading)(command(function))


def _section(heading: str, *functions: Callable[..., None]) -> None:
    for function in functions:
        _add(app, function.__name__.replace("_", "-"), function, heading)


_INSPECT, _MANAGE, _TEST = "Inspect a cluster", "Manage a cluster", "Test a cluster"
_section("Try it on one machine", up.up, up.down)
_section("Run it on hosts", hosts.init, hosts.join, hosts.leave, node.node, mooncake.mooncake_shim)
_section(_INSPECT, status.status, top.top, engines.engines, engines.explain, du.du)
_section(_INSPECT, doctor.doctor, trace.trace, advise.advise)
_section("Read and write values", data.get, data.put, data.exists, data.delete, data.scan)
_section(_MANAGE, drain.drain, replicas.replicas, forget.forget, memory.memory, scrub.scrub)
_section(_TEST, bench.bench)
_add(ring.group, "show", ring.show)
for _module in (keys, disk):
    for _function in _module.COMMANDS:
        _add(_module.group, _function.__name__, _function)
for _name, _function in tenants.COMMANDS.items():
    _add(tenants.group, _name, _function)
for _name, _module in {"ring": ring, "keys": keys, "disk": disk, "tenants": tenants}.items():
    app.add_typer(_module.group, name=_name, cls=PlainGroup, rich_help_panel=_MANAGE)


@app.command(
    rich_help_panel=_TEST,
    add_help_option=False,
    context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
)
def failover(context: typer.Context) -> None:
    """Kill and pause the nodes of a test cluster under load, and check every response."""
    # The harness parses its own options, so that no other command has to import it.
    from p2pkv.testing import failover_command

    failover_command.main(context.args)


def main() -> None:
    """Run the command line of this process, and exit with its code."""
    descriptors.raise_limit()  # Each queried node needs several descriptors.
    try:
        try:
            app(prog_name="p2pkv")
        finally:
            sys.stdout.flush()  # At the interpreter's exit, a closed pipe would print an error.
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(0)


if __name__ == "__main__":
    main()
