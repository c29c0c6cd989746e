"""``p2pkv memory`` lists and frees the memory that stopped nodes have left on this host."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pkv.commands.output import MISS, Failure, print_json, print_table
from p2pkv.commands.parameters import Json
from p2pkv.server.monitoring.formatting import duration, size

if TYPE_CHECKING:
    from p2pkv.store.kept_memory import KeptFile


def memory(
    node: Annotated[
        str | None, typer.Argument(metavar="[NODE]", help="A node's id. The default is all.")
    ] = None,
    *,
    cluster: Annotated[
        str | None, typer.Option(metavar="NAME", help="A cluster's name. The default is all.")
    ] = None,
    free: Annotated[bool, typer.Option("--free", help="Free the memory.")] = False,
    as_json: Json = False,
) -> None:
    """List or free the memory that nodes with on_stop = keep have kept on this host.

    The memory of a running node is neither listed nor freed. The memory of a killed node cannot be
    reused, and does not record its cluster. --free therefore frees it even if --cluster is given,
    but the list shows it only without --cluster.

    With --json: a list of {"node", "cluster", "path", "taken_bytes", "values", "stopped_at",
    "freed"}.
    """
    from p2pkv.store import kept_memory

    files = [
        file
        for file in kept_memory.find_all()
        if node in (None, file.node_id) and cluster in (None, file.cluster)
    ]
    rows = [row for file in files if (row := _visit(file, free))]
    if free or cluster is None:
        rows += _visit_killed(node, free)
    if node is not None and not (files or rows):
        raise Failure(f"node {node!r} has kept no memory on this host", MISS)
    if as_json:
        print_json(rows)
    elif not rows:
        print("No node has kept memory on this host.")
    else:
        columns = "node", "cluster", "memory", "values", "stopped"
        print_table("freed" if free else "kept", columns, map(_in_words, rows))


def _visit(file: KeptFile, free: bool) -> dict[str, Any] | None:
    """Describes a kept memory file, and deletes it if ``free`` is set.

    Returns None if a starting node has just adopted the file.
    """
    from p2pkv.store import kept_memory

    row: dict[str, Any] = {"node": file.node_id, "cluster": file.cluster, "path": str(file.path)}
    try:
        row |= {"taken_bytes": 512 * file.path.lstat().st_blocks}
        row |= {"values": None, "stopped_at": None, "freed": free}
        if kept := kept_memory.describe(file.path):
            row |= {"values": kept.values, "stopped_at": kept.stopped_at}
        if free:
            kept_memory.free(file.path)
    except (FileNotFoundError, BlockingIOError):
        return None
    except OSError as e:
        raise Failure(f"{file.path}: {e.strerror}: run this as the node's user") from None
    return row


def _visit_killed(node: str | None, free: bool) -> Iterator[dict[str, Any]]:
    """Describes the /dev/shm files that killed nodes left, and deletes them if ``free`` is set."""
    from p2pkv.host.node_lock import remove_stale_locks
    from p2pkv.store.arena import find_stale

    for path, node_id in find_stale():
        if node in (None, node_id):
            row: dict[str, Any] = {"node": node_id, "cluster": "", "path": str(path)}
            with suppress(FileNotFoundError):
                row |= {"taken_bytes": 512 * path.stat().st_blocks}
                if free:
                    path.unlink()
                yield row | {"values": None, "stopped_at": None, "freed": free}
    if free:
        # Stale locks prevent a node from starting as another user.
        remove_stale_locks(keeps_records=False)


def _in_words(row: dict[str, Any]) -> tuple[object, ...]:
    known = row["stopped_at"] is not None
    ago = f"{duration(max(0, time.time() - row['stopped_at']))} ago" if known else "unknown"
    values = row["values"] if known else "unknown"
    return row["node"], row["cluster"] or "unknown", size(row["taken_bytes"]), values, ago
