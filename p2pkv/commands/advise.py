"""``p2pkv advise`` estimates the hit rate that more or less memory would give.

A gain is "little" if it is at most one percentage point, up to four times today's memory. The rates
exclude hits in the engines' own caches, which no node sees.
"""

from __future__ import annotations

import typer

from p2pkv.commands.output import UNREACHABLE, print_json, print_table, progress, size
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig


@with_connection
def advise(config: ClientConfig, *, as_json: Json = False) -> None:
    """Say why engines have missed, and estimate the hit rate with more or less memory.

    It names the cure for the largest avoidable reason since the nodes' start. The estimate is based
    on the gets and puts of the last few hours. With several nodes, it also reports what a second
    copy of each value costs. If memory is short, it reports what drives of a given endurance would
    add. Exits with code 4 if no node responds.

    With --json: {"message", "curve": [{"factor", "memory_bytes", "hit_rate"}], "enough_bytes",
    "copies": the advice about a second copy, "drives": [{"bytes_per_day", "gain_min",
    "gain_max"}], "misses": that cure}.

    "enough_bytes" is the least memory whose hit rate is within one percentage point of what four
    times the current memory would give. If there is no estimate, for example because of too little
    traffic, it is null and the curve is empty.
    """
    from p2pkv.commands import survey
    from p2pkv.server.monitoring.sizing import sizing

    with progress("querying the nodes"):
        seen = survey.observe(config)
    estimate = sizing(seen)
    if as_json:
        print_json(estimate)
    else:
        if estimate.misses:
            print(estimate.misses)
        print(estimate.message)
        if estimate.curve:
            rows = [
                (f"{p.factor:g}", size(p.memory_bytes), f"{p.hit_rate:.1%}") for p in estimate.curve
            ]
            print_table("", ("times>", "memory of all nodes>", "found>"), rows)
        if estimate.drives:
            print("Extrapolated from simulated traces, drives add this to the memory's hit rate:")
            gains = [
                (size(d.bytes_per_day), f"{100 * d.gain_min:.1f} to {100 * d.gain_max:.1f}")
                for d in estimate.drives
            ]
            print_table("", ("daily writes per node (DWPD x size)>", "points>"), gains)
        if estimate.copies:
            print(estimate.copies)
    if not seen.answering:
        raise typer.Exit(UNREACHABLE)
