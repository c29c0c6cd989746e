"""``p2pkv mooncake-shim`` runs a program that was written for Mooncake Store on p2pkv."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from p2pkv.commands.output import USAGE, Failure
from p2pkv.commands.parameters import with_connection
from p2pkv.config import BY_DEFAULT, JOINED, RUNS_HERE, ClientConfig, config_sources

SHIM = Path(__file__).parent.parent / "adapters" / "shim"
"""This directory holds the shim package ``mooncake``."""


@with_connection
def mooncake_shim(
    config: ClientConfig,
    *,
    program: Annotated[
        list[str],
        typer.Argument(metavar="-- COMMAND [ARGUMENT]...", help="The program and its arguments."),
    ],
) -> None:
    """Run a program with p2pkv in place of mooncake.store.

    In the program, and in every process that it starts, "from mooncake.store import
    MooncakeDistributedStore" imports p2pkv's class, whether or not Mooncake is installed.
    Mooncake's other modules are imported as usual. The program connects to the cluster that the
    options of this command name.

    p2pkv must be installed for the Python that runs the program. The exit code is the program's.
    """
    environ = {**os.environ, **environment(config)}
    # Seeds in the environment would otherwise override the etcd option.
    if config.etcd is not None:
        environ.pop(config_sources.variable_of("seeds"), None)
    environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(SHIM), os.environ.get("PYTHONPATH"))))
    # vLLM loads only the plugins in this list. Without p2pkv's, its keys have no fingerprint.
    if (plugins := environ.get("VLLM_PLUGINS")) is not None:
        names = filter(None, (*plugins.split(","), "p2pkv"))
        environ["VLLM_PLUGINS"] = ",".join(dict.fromkeys(names))
    try:
        os.execvpe(program[0], program, environ)
    except OSError as e:
        raise Failure(f"{program[0]}: {e.strerror}", USAGE) from None


def environment(config: ClientConfig) -> dict[str, str]:
    """Returns environment variables for the settings that were given explicitly.

    Defaults and the automatically discovered local cluster are omitted, because the child program
    resolves them itself.
    """
    given = config_sources.given(config).items()
    return config_sources.variables(
        {n: g for n, g in given if g.origin not in (RUNS_HERE, JOINED, BY_DEFAULT)}
    )
