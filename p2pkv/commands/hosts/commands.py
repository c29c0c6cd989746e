"""Defines the options of ``p2pkv init``, ``p2pkv join`` and ``p2pkv leave``."""

from __future__ import annotations

import math
from typing import Annotated

import typer

from p2pkv.commands.drain import GIVE_UP_MAX_S
from p2pkv.commands.output import USAGE, Failure, print_json
from p2pkv.commands.parameters import Json, LocalName, number

Memory = Annotated[
    str | None,
    typer.Option(metavar="SIZE", help="The node's memory, allocated from /dev/shm at startup."),
]
User = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Run the node as this user, who must also run the engines. Required for root.",
    ),
]
Address = Annotated[
    str | None,
    typer.Option(metavar="IP", help="This host's address in the cluster. Default: detect it."),
]
Encrypt = Annotated[
    str | None,
    typer.Option(
        metavar="true|accept|false",
        help="With true, this host's node requires encryption, and so do hosts that join later.",
    ),
]


def init(
    *,
    memory: Memory = None,
    user: User = None,
    address: Address = None,
    encrypt: Encrypt = None,
    cluster: LocalName = None,
    replicas: Annotated[
        str | None, typer.Option(metavar="N", help="Copies of each value. The default is 1.")
    ] = None,
    bucket_count: Annotated[
        str | None,
        typer.Option(metavar="N", help="The number of buckets, a power of two. Default: 4096."),
    ] = None,
    etcd: Annotated[
        str | None,
        typer.Option(
            metavar="URL,...",
            help="Use this etcd instead of starting one. Set its certificates or user with "
            "P2PKV_ETCD__*.",
        ),
    ] = None,
    etcd_only: Annotated[
        bool, typer.Option("--etcd-only", help="Run only etcd on this host.")
    ] = False,
    renew: Annotated[
        bool, typer.Option("--renew", help="Renew etcd's certificate and the ticket.")
    ] = False,
    revoke: Annotated[
        bool,
        typer.Option("--revoke", help="Stop etcd, and revoke all earlier tickets' access to it."),
    ] = False,
    take_over: Annotated[
        bool, typer.Option("--take-over", help="Move the cluster's etcd to this host.")
    ] = False,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes",
            "-y",
            help="With --take-over, confirm that the unreachable hosts are powered off.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Create a new cluster on this host, with a key, certificates, an etcd and a node.

    It writes a ticket, with which `p2pkv join` adds other hosts. Keep the ticket as secret as the
    key. As root under systemd it installs units; elsewhere the processes run in the background.
    Further settings of the node are taken from P2PKV_ variables.

    You can run it again on any host of the cluster. It then changes the settings that you give,
    starts any stopped process, and writes a current ticket.

    --take-over needs a majority of the nodes, or --yes, and declares unreachable nodes dead. The
    other nodes keep their write-once values, so such a value can reappear if only a dead node saw
    it deleted.

    With --json: {"cluster", "node", "endpoint", "http", "etcd_endpoints", "settings", "ticket"}.
    """
    from p2pkv.commands.hosts import joining

    flags = {
        "memory_limit_bytes": memory,
        "bind": address,
        "encrypt": encrypt,
        "cluster": cluster,
        "replication_factor": replicas,
        "bucket_count": bucket_count,
        "etcd.endpoints": etcd,
    }
    requested: dict[joining.EtcdTask, bool] = {
        "--renew": renew,
        "--revoke": revoke,
        "--take-over": take_over,
    }
    tasks = [task for task, is_wanted in requested.items() if is_wanted]
    if len(tasks) > 1:
        raise Failure(f"{' and '.join(tasks)}: pass one at a time", USAGE)
    host = joining.init(flags, user, etcd_only=etcd_only, task=next(iter(tasks), None), yes=yes)
    joining.report(host, as_json, with_ticket=True)


def join(
    ticket: Annotated[
        str, typer.Argument(metavar="TICKET", help="The file from `p2pkv init`, or - for stdin.")
    ],
    *,
    memory: Memory = None,
    user: User = None,
    address: Address = None,
    renew: Annotated[
        bool, typer.Option("--renew", help="Install etcd's renewed certificate from the ticket.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Add this host to the cluster that `p2pkv init` has created, and start its node.

    It returns when the other nodes have reached this one. If it fails, it leaves nothing behind.
    Further settings of the node are taken from P2PKV_ variables. A second run changes the
    settings that it is given, and starts the node if that is not running.

    With --json: {"cluster", "node", "endpoint", "http", "etcd_endpoints", "settings", "ticket"}.
    """
    from p2pkv.commands.hosts import joining
    from p2pkv.commands.hosts.ticket import read_ticket

    flags = {"memory_limit_bytes": memory, "bind": address}
    host = joining.join(read_ticket(ticket), flags, user, renew=renew)
    joining.report(host, as_json, with_ticket=False)


def leave(
    *,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Leave without moving values, even if etcd is down or other nodes still need "
            "this host's etcd.",
        ),
    ] = False,
    limit: Annotated[
        str | None,
        typer.Option(
            metavar="SECONDS",
            help="Drop the values that have not moved after this time, such as 2h. Values in "
            "memory take priority over those on disk.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Drain this host's node, and remove what `p2pkv init` or `p2pkv join` has created.

    The host that runs etcd must leave last, or after `p2pkv init --take-over` on another host.

    With --json: {"left": the cluster's name, or null}.
    """
    from p2pkv.commands.hosts import leaving

    limit_s = math.inf if limit is None else number("limit", limit, 0, GIVE_UP_MAX_S)
    cluster = leaving.leave(force=force, limit_s=limit_s)
    if as_json:
        print_json({"left": cluster})
    elif cluster is None:
        print("This host is in no cluster; nothing was changed.")
    else:
        print(f"This host has left cluster {cluster!r}.")
