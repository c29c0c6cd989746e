"""``p2pkv disk`` maintains the disk tier of a stopped node."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Annotated

import typer

from p2pkv import clock
from p2pkv.commands.output import FAILED, Failure, print_json, progress, say, size
from p2pkv.commands.parameters import Json

if TYPE_CHECKING:
    from p2pkv.store.disk.blocks import Disk

group = typer.Typer(no_args_is_help=True, help="Maintain the disk tier of a stopped node.")

Directories = Annotated[
    list[str], typer.Argument(metavar="DIRECTORY...", help="The node's disk_path.")
]


def check(paths: Directories, *, as_json: Json = False) -> None:
    """Read every block, and drop those that fail their checksums. Exits with code 1 on any damage.

    Blocks of buckets that the node no longer held cannot be read, and are counted separately.

    With --json, check and compact print {"blocks", "value_bytes", "dormant_blocks", "corrupt",
    "taken_bytes", "damaged", "opening"}.
    """
    from p2pkv.store.disk import upkeep

    _run(upkeep.check, paths, as_json)


def compact(paths: Directories, *, as_json: Json = False) -> None:
    """Move the valid blocks together, and return the freed space to the file system."""
    from p2pkv.store.disk import upkeep

    _run(upkeep.compact, paths, as_json)


def forget(paths: Directories, *, as_json: Json = False) -> None:
    """Remove all blocks, so that any node may use the directories. Other files are kept.

    A directory may be missing, as on a replaced drive. With --json: {"freed_bytes"}.
    """
    from p2pkv.store.disk import folders

    taken = folders.taken_bytes(paths)
    folders.forget(paths)
    for path in paths:
        if not os.path.exists(os.path.expanduser(path)):
            say(f"{path} does not exist. If its drive is only unmounted, mount it and repeat this.")
    if as_json:
        print_json({"freed_bytes": taken})
    else:
        print(
            f"{size(taken)} freed."
            if taken
            else "No disk tier was found. Check that this is the node's disk_path."
        )


COMMANDS = (check, compact, forget)


def _run(job: Callable[[Disk, int], None], paths: Sequence[str], as_json: bool) -> None:
    from p2pkv.store.disk import folders

    with progress("reading all blocks"), closing(folders.open_as_it_is(paths)) as disk:
        opening, losses = f"The disk tier {folders.in_words(disk)}.", disk.losses()
        job(disk, clock.monotonic())
        metrics = disk.metrics()
        blocks, value_bytes = disk.held(folders.held_buckets(paths, disk.shape.buckets))
    if metrics.error:
        raise Failure(f"{disk.name}: {os.strerror(metrics.error)}")
    taken = folders.taken_bytes(paths)
    damaged = bool(metrics.corrupt or losses.damaged_marks or losses.no_header or losses.failed)
    dormant = metrics.blocks - blocks
    if as_json:
        counts = {"blocks": blocks, "value_bytes": value_bytes, "dormant_blocks": dormant}
        state = {"corrupt": metrics.corrupt, "taken_bytes": taken, "damaged": damaged}
        print_json(counts | state | {"opening": opening})
    else:
        print(opening)
        print(f"{blocks} valid blocks of {size(value_bytes)} take {size(taken)}.")
        if dormant:
            print(f"{dormant} more cannot be read, because the node no longer held their buckets.")
        print(f"{metrics.corrupt} were corrupt.")
    if damaged:
        raise typer.Exit(FAILED)
