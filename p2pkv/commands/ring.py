"""``p2pkv ring show`` shows which node owns which buckets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pkv.commands.output import (
    print_json,
    print_table,
    progress,
)
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig

if TYPE_CHECKING:
    from p2pkv.cluster.metadata.records import View

group = typer.Typer(no_args_is_help=True, help="Show which node owns which buckets.")


@with_connection
def show(
    config: ClientConfig,
    *,
    buckets: Annotated[
        bool, typer.Option("--buckets", help="Also show the record of every bucket.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Show how many buckets each node owns, is assigned, and is receiving or handing over.

    With --json: {"cluster", "bucket_count", "hash_scheme", "revision", "nodes": [{"node",
    "registered", "owned", "assigned", "arriving", "leaving"}]}, and with --buckets "buckets":
    [{"bucket", "epoch", "generation", "primary", "assigned", "moving"}].
    """
    from p2pkv.commands import survey

    with progress("querying etcd"):
        view = survey.read_view(config)
    assert view.meta is not None
    nodes = [
        {
            "node": node,
            "registered": node in view.nodes,
            "owned": part.owned,
            "assigned": part.assigned,
            "arriving": part.arriving,
            "leaving": part.leaving,
        }
        for node, part in survey.ring_parts(view).items()
    ]
    records = _records(view) if buckets else []
    if as_json:
        shown = {
            "cluster": config.cluster,
            "bucket_count": view.meta.bucket_count,
            "hash_scheme": view.meta.hash_scheme,
            "revision": view.revision,
            "nodes": nodes,
        }
        print_json({**shown, "buckets": records} if buckets else shown)
        return
    title = f"cluster {config.cluster}: {view.meta.bucket_count} buckets"
    columns = ("node", "registered", "owned>", "assigned>", "arriving>", "leaving>")
    rows = [node | {"registered": "yes" if node["registered"] else "no"} for node in nodes]
    print_table(title, columns, [tuple(row.values()) for row in rows])
    if buckets:
        names = ("bucket>", "epoch>", "generation>", "primary", "assigned", "moving")
        print_table("", names, [_record_row(r) for r in records])


def _records(view: View) -> list[dict[str, Any]]:
    from p2pkv.server.monitoring.observation import moving

    return [
        {
            "bucket": bucket,
            "epoch": versioned.record.epoch,
            "generation": versioned.record.generation,
            "primary": str(versioned.record.primary),
            "assigned": list(versioned.record.assigned),
            "moving": moving(versioned.record),
        }
        for bucket, versioned in sorted(view.buckets.items())
    ]


def _record_row(record: dict[str, Any]) -> tuple[object, ...]:
    *first, assigned, is_moving = record.values()
    return (*first, ", ".join(assigned), "yes" if is_moving else "")
