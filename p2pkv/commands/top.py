"""``p2pkv top`` shows the status page in a terminal."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Annotated

import typer

from p2pkv.commands.output import PIPE_WIDTH, Failure, print_json
from p2pkv.commands.parameters import Json, number, with_connection
from p2pkv.config import ClientConfig
from p2pkv.errors import P2PKVError
from p2pkv.server.monitoring.formatting import ROWS_MAX


@with_connection
def top(
    config: ClientConfig,
    *,
    interval: Annotated[
        str, typer.Option(metavar="SECONDS", help="The time between updates.")
    ] = "1",
    once: Annotated[bool, typer.Option("--once", help="Print one screen and exit.")] = False,
    as_json: Json = False,
) -> None:
    """Watch the cluster's health, load, nodes, moves, engines and events. Press q to quit.

    The command keeps working without etcd, as long as any node is alive. Without a terminal it
    prints one screen. With --json it prints the same as `p2pkv status --json`, once.
    """
    import asyncio

    from rich.console import Console

    from p2pkv.commands import screen, survey
    from p2pkv.server.monitoring.overview import overview

    interval_s = number("interval", interval, 0.1, 3600)
    if as_json:
        print_json(overview(survey.observe(config)))
    elif once or not sys.stdout.isatty():
        console = Console(width=None if sys.stdout.isatty() else PIPE_WIDTH)
        height = 2 * ROWS_MAX if sys.stdout.isatty() else sys.maxsize
        console.print(screen.draw(overview(survey.observe(config)), height), crop=False)
    else:
        asyncio.run(_watch(config, interval_s))


async def _watch(config: ClientConfig, interval_s: float) -> None:
    import asyncio

    from rich.live import Live

    from p2pkv.commands import screen, survey
    from p2pkv.server.monitoring.overview import overview

    async with survey.ClusterObserver(config) as observer:
        seen = await observer.observe()
        with (
            suppress(asyncio.CancelledError),
            screen.cancelled_by_q(),
            Live(screen=True, auto_refresh=False) as live,
        ):
            frame = screen.draw(overview(seen), live.console.height)
            while True:
                live.update(frame, refresh=True)
                await asyncio.sleep(interval_s)
                try:
                    frame = screen.draw(overview(await observer.observe()), live.console.height)
                except (P2PKVError, Failure) as e:
                    frame = screen.draw_failure(e)
