"""``p2pkv tenants`` adds, changes and removes tenants, and writes their key files."""

from __future__ import annotations

import math
import os
import secrets
import sys
import time
from collections.abc import Callable
from typing import Annotated, Any

import msgspec
import typer

from p2pkv.commands.keys import write_secret
from p2pkv.commands.output import UNREACHABLE, USAGE, Failure, print_json, print_table, say
from p2pkv.commands.parameters import Json, with_connection
from p2pkv.config import ClientConfig, check_addresses
from p2pkv.placement.records import View
from p2pkv.protocol import tenants
from p2pkv.protocol.tenants import Tenant, Tenants
from p2pkv.settings.key_syntax import tenant_file_at
from p2pkv.transport.cluster_key import NONE, KeyFile, Keys, render_for_tenant

group = typer.Typer(no_args_is_help=True, help="Let several teams share the cluster.")

POLL_S = 0.05
SEEDS_MAX = 16


def _share(flag: str, text: str) -> Any:
    return typer.Option(flag, metavar="PERCENT", help=text)


Name = Annotated[str, typer.Argument(metavar="NAME", help="The tenant's name.")]
MemoryMin = Annotated[
    str | None, _share("--memory-min", "Its guaranteed share of each node's memory.")
]
MemoryMax = Annotated[
    str | None, _share("--memory-max", "Its greatest share of each node's memory.")
]
DiskMin = Annotated[str | None, _share("--disk-min", "Its guaranteed share of each node's disk.")]
DiskMax = Annotated[str | None, _share("--disk-max", "Its greatest share of each node's disk.")]
Trusted = Annotated[
    bool | None,
    typer.Option(
        "--trusted/--no-trusted",
        help="Let it use shared memory and RDMA, which open everybody's values to it.",
    ),
]
Out = Annotated[
    str | None, typer.Option("--out", metavar="FILE", help="Write the tenant's key file here.")
]
ReadOnlyOut = Annotated[
    str | None,
    typer.Option("--read-only-out", metavar="FILE", help="Write a key file that only reads here."),
]
ClientSeeds = Annotated[
    str | None,
    typer.Option(
        "--client-seeds",
        metavar="TCP,...",
        help="The control endpoints that the key file gives its clients. Default: those of the "
        "file that is replaced, else those of the present nodes.",
    ),
]


@with_connection
def add(
    config: ClientConfig,
    *,
    name: Name,
    memory_min: MemoryMin = None,
    memory_max: MemoryMax = None,
    disk_min: DiskMin = None,
    disk_max: DiskMax = None,
    trusted: Trusted = None,
    out: Out = None,
    read_only_out: ReadOnlyOut = None,
    client_seeds: ClientSeeds = None,
    as_json: Json = False,
) -> None:
    """Add a tenant, and write the key file that its clients give as their key_file.

    By default a tenant is guaranteed 0% and may use 100%, and its shares of the disk are those of
    the memory. The cluster must require its key, and all nodes must know tenants.

    With --json, add, set, key, rotate and remove print {"tenant", "files", "pending"}. "pending"
    lists the nodes that have not confirmed the change.
    """
    fields = _fields(
        trusted,
        memory_min=memory_min,
        memory_max=memory_max,
        disk_min=disk_min or memory_min,
        disk_max=disk_max or memory_max,
    )
    files = _KeyFiles(config, name, out, read_only_out, client_seeds)
    serial = secrets.token_bytes(tenants.SERIAL_BYTES)
    _check_nodes(config, _view(config))
    record = _change(config, lambda old: tenants.added(old, name, serial, **fields))
    _finish(config, record, record.named(name), files, as_json, "is added")


@with_connection
def show(config: ClientConfig, *, as_json: Json = False) -> None:
    """List the tenants and their shares. `p2pkv status` shows what they use.

    With --json: {"tenants"}, each with its shares as fractions of 1.
    """
    present = sorted(_view(config).tenants.present, key=lambda tenant: tenant.name)
    if as_json:
        print_json({"tenants": [_described(tenant) for tenant in present]})
    elif not present:
        print("The cluster has no tenants; `p2pkv tenants add` adds one.")
    else:
        columns = "tenant", "memory min>", "memory max>", "disk min>", "disk max>", "trusted", "key"
        print_table("", columns, map(_row, present))


@with_connection
def change(
    config: ClientConfig,
    *,
    name: Name,
    memory_min: MemoryMin = None,
    memory_max: MemoryMax = None,
    disk_min: DiskMin = None,
    disk_max: DiskMax = None,
    trusted: Trusted = None,
    as_json: Json = False,
) -> None:
    """Change a tenant's shares, or whether it is trusted. Its key files stay valid."""
    fields = _fields(
        trusted, memory_min=memory_min, memory_max=memory_max, disk_min=disk_min, disk_max=disk_max
    )
    if not fields:
        raise Failure("name a share, --trusted or --no-trusted", USAGE)
    record = _change(config, lambda old: tenants.changed(old, name, **fields))
    _finish(config, record, record.named(name), None, as_json, "is changed")


@with_connection
def key(
    config: ClientConfig,
    *,
    name: Name,
    out: Out = None,
    read_only_out: ReadOnlyOut = None,
    client_seeds: ClientSeeds = None,
    as_json: Json = False,
) -> None:
    """Write a tenant's key file again. Every tenant needs that when the cluster's key changes."""
    files = _KeyFiles(config, name, out, read_only_out, client_seeds)
    view = _view(config)
    tenant = view.tenants.named(name)
    _check_key(config, view)
    _finish(config, view.tenants, tenant, files, as_json, "is unchanged")


@with_connection
def rotate(
    config: ClientConfig,
    *,
    name: Name,
    out: Out = None,
    read_only_out: ReadOnlyOut = None,
    client_seeds: ClientSeeds = None,
    retire: Annotated[
        bool, typer.Option("--retire", help="Step 2: stop accepting the old key.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Give a tenant a new key, in two steps. Its values stay, and no request fails.

    Step 1 writes the new key file, and the old key is still accepted. Replace the file at all of
    the tenant's clients, which need no restart. Then run step 2, with --retire.
    """
    view = _view(config)
    tenant = view.tenants.named(name)
    if retire:
        if out or read_only_out:
            raise Failure("--retire writes no file; `p2pkv tenants key` does", USAGE)
        files, fields, done = None, {"oldest_generation": tenant.generation}, "has only its new key"
    elif len(tenant.generations) > 1:
        raise Failure(f"{name} is in the middle of a rotation, which --retire ends", USAGE)
    else:
        files = _KeyFiles(config, name, out, read_only_out, client_seeds)
        _check_key(config, view)
        fields = {"generation": tenant.generation + 1}
        done = f"has a new key; the old one works until `p2pkv tenants rotate {name} --retire`"

    def rotated(old: Tenants) -> Tenants:
        found = old.named(name)
        if (found.prefix, found.generations) != (tenant.prefix, tenant.generations):
            raise Failure(f"somebody else has changed the key of {name} just now")
        return tenants.changed(old, name, **fields)

    record = _change(config, rotated)
    _finish(config, record, record.named(name), files, as_json, done)


@with_connection
def remove(
    config: ClientConfig,
    *,
    name: Name,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask in a terminal.")] = False,
    as_json: Json = False,
) -> None:
    """Remove a tenant. Its keys stop working, and the nodes erase its values."""
    tenant = _view(config).tenants.named(name)
    if not yes and sys.stdin.isatty():
        typer.confirm(f"Remove {name}, and erase all its values?", abort=True, err=True)
    record = _change(config, lambda old: tenants.without(old, name))
    _finish(config, record, tenant, None, as_json, "is removed")


COMMANDS: dict[str, Callable[..., None]] = {
    "add": add,
    "list": show,
    "set": change,
    "key": key,
    "rotate": rotate,
    "remove": remove,
}


def _fields(trusted: bool | None, **shares: str | None) -> dict[str, Any]:
    given = {name: _fraction(name, text) for name, text in shares.items() if text is not None}
    return given if trusted is None else given | {"trusted": trusted}


def _fraction(name: str, text: str) -> float:
    """Parses a percentage. It needs its sign, since 0.5 might mean a half or half a percent."""
    try:
        percent = float(text.removesuffix("%")) if text.endswith("%") or text == "0" else math.nan
    except ValueError:
        percent = math.nan
    if not 0 <= percent <= 100:
        raise Failure(f"--{name.replace('_', '-')} {text}: must be from 0% to 100%", USAGE)
    return percent / 100


def _cluster_keys(config: ClientConfig) -> Keys:
    file = KeyFile(config.key_file)
    file.require_cluster_key()
    if None in file.keys:
        raise Failure(
            "tenants need a cluster that requires its key, and that key as key_file: see "
            "`p2pkv keys --help`",
            USAGE,
        )
    return file.keys


def _view(config: ClientConfig) -> View:
    from p2pkv.commands import survey

    return survey.read_view(config)


def _change(config: ClientConfig, how: tenants.Change) -> Tenants:
    from p2pkv.commands import survey

    _cluster_keys(config)
    _view(config)
    return survey.change(config, lambda authority: authority.change_tenants(how))


def _labels(config: ClientConfig, view: View) -> dict[str, dict[str, str] | str]:
    """Returns the labels of each registered node, or why it gives none."""
    from p2pkv.commands import survey

    places = {node: record.control[0] for node, record in view.nodes.items() if record.control}
    answers = survey.ask_nodes(config, list(places.values()))
    said = {node: answers[place] for node, place in places.items()}
    return {node: a.stats.labels if a.stats else a.reason for node, a in said.items()}


def _check_key(config: ClientConfig, view: View) -> dict[str, dict[str, str] | str]:
    """Raises Failure unless a node accepts the key, as files made from another are useless."""
    labels = _labels(config, view)
    if all(isinstance(said, str) for said in labels.values()):
        why = next(iter(labels.values()), "no node is up")
        raise Failure(f"nothing was changed: {why}", UNREACHABLE)
    return labels


def _check_nodes(config: ClientConfig, view: View) -> None:
    """Raises Failure unless all nodes know tenants, and require the cluster's key.

    Nodes that know no tenants cannot join a cluster that has some, so only the first tenant has to
    wait for nodes that are away.
    """
    labels, is_first = _check_key(config, view), not view.tenants.present
    holders = {m.node for v in view.buckets.values() for m in (v.record.primary, *v.record.in_sync)}
    away = sorted((holders | view.restarting.keys()) - view.nodes.keys())
    labels |= {str(node): "it is away" for node in away}
    for node, said in labels.items():
        if isinstance(said, str):
            if is_first:
                why = f"{node} cannot be asked whether it knows tenants: {said}"
                raise Failure(f"nothing was changed: {why}", UNREACHABLE)
        elif "tenants_version" not in said:
            raise Failure(f"nothing was changed: {node} knows no tenants; upgrade it", USAGE)
        elif NONE in said["keys"].split(","):
            why = f"{node} admits peers without a key; finish with `p2pkv keys require`"
            raise Failure(f"nothing was changed: {why}", USAGE)


class _KeyFiles:
    """The key files that a command is to write. Raises Failure for an unsuitable path."""

    def __init__(
        self,
        config: ClientConfig,
        name: str,
        out: str | None,
        read_only_out: str | None,
        seeds: str | None,
    ) -> None:
        self._cluster, self._keys = config.cluster, _cluster_keys(config)
        given = {False: out, True: read_only_out}
        self.paths = {only: os.path.expanduser(path) for only, path in given.items() if path}
        if not self.paths:
            raise Failure("name the key file with --out or --read-only-out", USAGE)
        if len(set(map(os.path.realpath, self.paths.values()))) < len(self.paths):
            raise Failure("--out and --read-only-out must be different files", USAGE)
        wanted = tuple(seeds.split(",")) if seeds else ()
        if wanted:
            check_addresses("--client-seeds", wanted, ("tcp",))
        kept = {only: self._seeds_in(path, name, only) for only, path in self.paths.items()}
        self._seeds = {only: wanted or old for only, old in kept.items()}

    def _seeds_in(self, path: str, name: str, read_only: bool) -> tuple[str, ...]:
        """Returns the seeds of the file that is replaced. Only the same kind of key may be."""
        if not os.access(os.path.dirname(os.path.realpath(path)), os.W_OK):
            raise Failure(f"cannot write {path}: its directory is missing or closed", USAGE)
        if not os.path.exists(path) or not os.path.getsize(path):
            return ()
        old = tenant_file_at(path)
        if not old or (old.cluster, old.tenant, old.read_only) != (self._cluster, name, read_only):
            raise Failure(f"{path} exists, and is not such a key of {name}: name another", USAGE)
        return old.seeds

    def write(self, tenant: Tenant, view: View) -> None:
        present = sorted(record.control[0] for record in view.nodes.values() if record.control)
        for read_only, path in self.paths.items():
            seeds = self._seeds[read_only] or present[:SEEDS_MAX]
            write_secret(
                path, render_for_tenant(self._keys, self._cluster, tenant, read_only, seeds)
            )


def _pending(config: ClientConfig, view: View, version: int) -> list[str]:
    """Waits for the nodes to apply a version of the record, and returns those that have not."""
    deadline = time.monotonic() + config.timeout_s
    while True:
        labels = _labels(config, view)
        known = {n: s.get("tenants_version") for n, s in labels.items() if isinstance(s, dict)}
        behind = [node for node, said in known.items() if int(said or -1) < version]
        if not behind or time.monotonic() > deadline:
            return sorted({*behind, *(labels.keys() - known.keys())})
        time.sleep(POLL_S)


def _finish(
    config: ClientConfig,
    record: Tenants,
    tenant: Tenant,
    files: _KeyFiles | None,
    as_json: bool,
    done: str,
) -> None:
    """Waits for the nodes, writes the key files, and prints the outcome."""
    view = _view(config)
    pending, paths = (
        _pending(config, view, record.version),
        [*files.paths.values()] if files else [],
    )
    if files:
        files.write(tenant, view)
    if pending:
        say(f"p2pkv: warning: not confirmed by {', '.join(pending)}; see `p2pkv status`")
    if as_json:
        print_json({"tenant": _described(tenant), "files": paths, "pending": pending})
        return
    print(f"The tenant {tenant.name} {done}.")
    for path in paths:
        print(f"Give {path} to its clients as their key_file.")


def _described(tenant: Tenant) -> dict[str, Any]:
    fields = msgspec.structs.asdict(tenant)
    del fields["oldest_generation"]
    return fields | {"prefix": tenant.prefix.hex(), "rotating": len(tenant.generations) > 1}


def _row(tenant: Tenant) -> tuple[str, ...]:
    shares = tenant.memory_min, tenant.memory_max, tenant.disk_min, tenant.disk_max
    state = "old and new accepted" if len(tenant.generations) > 1 else "one accepted"
    percents = (f"{100 * share:g}%" for share in shares)
    return tenant.name, *percents, "yes" if tenant.trusted else "no", state
