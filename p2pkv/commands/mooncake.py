"""``p2pkv mooncake-shim``: a program that was written for Mooncake Store, over a p2pkv cluster."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from p2pkv.commands.output import USAGE, Failure
from p2pkv.commands.parameters import with_connection
from p2pkv.config import BY_DEFAULT, RUNS_HERE, ClientConfig
from p2pkv.settings import config_sources

SHIM = Path(__file__).parent.parent / "adapters" / "shim"
"""A directory with a package ``mooncake``."""


@with_connection
def mooncake_shim(
    config: ClientConfig,
    *,
    program: Annotated[
        list[str],
        typer.Argument(metavar="-- COMMAND [ARGUMENT]...", help="The program and its arguments."),
    ],
) -> None:
    """Run a program for which mooncake.store is p2pkv's.

    In the program, and in every process that it starts, "from mooncake.store import
    MooncakeDistributedStore" gives the class of p2pkv, whether Mooncake is installed or not; its
    other modules are found as ever. The program finds the cluster that the options here name.

    p2pkv must be installed for the Python that runs the program. The exit code is the program's.
    """
    environ = {**os.environ, **environment(config)}
    if config.etcd is not None:  # else seeds of the environment would put the option aside
        environ.pop(config_sources.variable_of("seeds"), None)
    environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(SHIM), os.environ.get("PYTHONPATH"))))
    try:
        os.execvpe(program[0], program, environ)
    except OSError as e:
        raise Failure(f"{program[0]}: {e.strerror}", USAGE) from None


def environment(config: ClientConfig) -> dict[str, str]:
    """The variables for what was set. What was only found, the program looks for by itself."""
    given = config_sources.given(config).items()
    return config_sources.variables(
        {n: g for n, g in given if g.origin not in (RUNS_HERE, BY_DEFAULT)}
    )
