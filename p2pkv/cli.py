"""Defines the command ``p2pkv``. The subcommands are implemented in ``p2pkv.commands``.

Modules that take long to import (sockets, gRPC, tables) are imported where they are used, so that
``p2pkv --help`` answers at once.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Annotated, Any

import typer

from p2pkv._version import __version__
from p2pkv.commands import (
    advise,
    bench,
    data,
    disk,
    doctor,
    drain,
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
from p2pkv.commands.hosts import commands as hosts
from p2pkv.commands.output import EXIT_CODES, INTERRUPTED, command
from p2pkv.host import descriptors

_EPILOG = "Exit codes: " + "; ".join(f"{code} {text}" for code, text in EXIT_CODES.items()) + "."
_SETTINGS = {"help_option_names": ["-h", "--help"]}

app = typer.Typer(
    name="p2pkv",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings=_SETTINGS,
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
    """A peer-to-peer store for the KV cache of LLM inference."""


def _help(function: Callable[..., Any]) -> str:
    """Returns the function's docstring with each paragraph on one line, for the terminal to
    wrap."""
    paragraphs = (inspect.getdoc(function) or "").split("\n\n")
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)


def _add(group: typer.Typer, name: str, function: Callable[..., None]) -> None:
    group.command(name, help=_help(function), context_settings=_SETTINGS)(command(function))


_COMMANDS: dict[str, Callable[..., None]] = {
    "up": up.up,
    "down": up.down,
    "init": hosts.init,
    "join": hosts.join,
    "leave": hosts.leave,
    "node": node.node,
    "status": status.status,
    "top": top.top,
    "trace": trace.trace,
    "advise": advise.advise,
    "get": data.get,
    "put": data.put,
    "exists": data.exists,
    "delete": data.delete,
    "scan": data.scan,
    "bench": bench.bench,
    "doctor": doctor.doctor,
    "drain": drain.drain,
    "replicas": replicas.replicas,
    "forget": forget.forget,
    "memory": memory.memory,
    "scrub": scrub.scrub,
    "mooncake-shim": mooncake.mooncake_shim,
}
for _name, _function in _COMMANDS.items():
    _add(app, _name, _function)
_add(ring.group, "show", ring.show)
app.add_typer(ring.group, name="ring")
for _name, _module in {"keys": keys, "disk": disk}.items():
    for _function in _module.COMMANDS:
        _add(_module.group, _function.__name__, _function)
    app.add_typer(_module.group, name=_name)
for _name, _function in tenants.COMMANDS.items():
    _add(tenants.group, _name, _function)
app.add_typer(tenants.group, name="tenants")


def main() -> None:
    """Run the command line of this process, and exit with its code."""
    descriptors.raise_limit()  # Each node that a command asks takes several.
    try:
        app(prog_name="p2pkv")
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except BrokenPipeError:
        sys.stderr.close()
        sys.exit(0)


if __name__ == "__main__":
    main()
