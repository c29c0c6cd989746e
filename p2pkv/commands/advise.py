"""``p2pkv advise``: how much memory is worth it."""

from __future__ import annotations

import typer

from p2pkv.commands.output import UNREACHABLE, print_json, print_table, progress, size
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig


@with_connection
def advise(config: ClientConfig, *, as_json: Json = False) -> None:
    """Say what the cluster would have found with more memory, or with less.

    It goes by the gets and puts of the last hours. Code 4 if no node answers.

    With --json: {"message", "curve": [{"factor", "memory_bytes", "hit_rate"}], "enough_bytes"}.
    The last is the least memory within a point of four times the present one. If there is no
    telling, as with too little traffic, it is null and the curve is empty.
    """
    from p2pkv.commands import survey
    from p2pkv.monitoring.sizing import sizing

    with progress("asking the nodes"):
        seen = survey.observe(config)
    told = sizing(seen)
    if as_json:
        print_json(told)
    else:
        print(told.message)
        if told.curve:
            rows = [
                (f"{p.factor:g}", size(p.memory_bytes), f"{p.hit_rate:.1%}") for p in told.curve
            ]
            print_table("", ("times>", "memory of all nodes>", "found>"), rows)
    if not seen.answering:
        raise typer.Exit(UNREACHABLE)
