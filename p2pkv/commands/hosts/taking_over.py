"""Implements ``p2pkv init --take-over``, which moves the cluster's etcd to this host.

The command queries all nodes and sends those that respond a new *term*, a numbered record that
identifies the new etcd (``cluster/etcd/terms.py``). Only then does it start an empty etcd, into
which the nodes restore the cluster metadata. If no node is running, the local node recreates the
cluster from this host's saved copy of the metadata. Without that copy, the cluster starts empty.

If the command is run again, it continues with this host's etcd if that works and already has the
cluster's metadata. Otherwise it starts a higher term, so an interrupted run needs no rollback.
"""

from __future__ import annotations

import asyncio
import secrets
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import msgspec
import typer

from p2pkv.cluster.etcd.term_files import RECORDS_FILE, can_move, term_of
from p2pkv.cluster.etcd.terms import Peers, Term, TermStep, highest, is_majority, step_for
from p2pkv.cluster.metadata.authority import EtcdAuthority
from p2pkv.cluster.metadata.bucket_index import BucketIndex, voters_of
from p2pkv.cluster.metadata.provisional import awaited_idle_voters, has_provisional_records
from p2pkv.cluster.metadata.records import View
from p2pkv.commands import survey
from p2pkv.commands.drain import POLL_S
from p2pkv.commands.hosts import own_etcd, settings
from p2pkv.commands.hosts.installation import Installation
from p2pkv.commands.hosts.programs import pause
from p2pkv.commands.hosts.services import require_access, services_of
from p2pkv.commands.output import UNREACHABLE, USAGE, Failure, progress, say
from p2pkv.config import NodeConfig, replace
from p2pkv.errors import AuthorityUnavailable, ConfigError
from p2pkv.host import descriptors
from p2pkv.server.lifecycle.metadata_backup import LocalCopy
from p2pkv.server.lifecycle.term_exchange import FOREIGN, RESPONSE_S, TermExchange, TermReport
from p2pkv.transport.zeromq import endpoint_of
from p2pkv.types import NodeId

ROLL_CALL_S = 10.0
"""A node that does not respond within this time counts as absent."""
RECORDS_S = 60.0
"""The nodes have this long to switch to the new etcd, and as long again to restore its data."""

_ABSENT = """\
These nodes are not responding, and are declared dead: {nodes}.
Values that only they hold are lost. The other nodes keep their write-once values, so such a value
can return if only a dead node saw it deleted. Other values are dropped from buckets that had a copy
on a dead node, or were fenced for long. If the old etcd's host is only partitioned, it
serves stale values to its own clients until it reaches another host."""
_FROM_LOCAL_METADATA = """\
No node responds, so the cluster is recreated from this host's copy of the metadata, with its
tenants and replication factor. Disks keep only their write-once values. Such a value, or a
tenant's key, can reappear if only absent hosts saw it removed."""
_WITHOUT_LOCAL_METADATA = """\
No node responds, and this host has no copy of the cluster's metadata, although another host may.
If you continue here, the cluster will start empty and without tenants, and each disk tier will
need `p2pkv disk forget`."""
_IF_THEY_RETURN = """\
A node that restarts recovers the write-once values on its disk. Under systemd it restarts
automatically; otherwise run `p2pkv init` on its host."""


class RollCall(NamedTuple):
    """The nodes' responses, collected before anything is changed."""

    term: Term
    present: dict[str, str]
    """The control endpoints of the nodes that responded, by node id."""
    voters: set[str]


def take_over(host: Installation, config: NodeConfig, *, others_are_off: bool) -> NodeConfig:
    """Moves etcd to this host, and returns ``config`` with its new address. Raises Failure.

    ``others_are_off`` is the --yes option, which confirms that unreachable hosts are powered off.
    """
    if not can_move(config.etcd):
        raise Failure(
            f"--take-over: this cluster uses an external etcd, {','.join(config.etcd.endpoints)}. "
            "Repair that one; if it has lost its data, the running nodes restore it",
            USAGE,
        )
    is_new = not _has_working_etcd(host, config)
    if is_new:
        _begin_term(host, config, others_are_off)
    config = own_etcd.start(host, settings.with_present_etcd(config), advises=False)
    term = host.record.etcd_term
    # Record the term in etcd too. This etcd may reuse an earlier etcd's address, so a host with an
    # old ticket may connect to it.
    asyncio.run(TermExchange(config).leave_in_etcd(term, term))
    if term.founders and not _has_all_records(_await(host, config, RECORDS_S, _has_all_records)):
        raise Failure(
            f"the nodes did not restore the metadata to the new etcd within {RECORDS_S:.0f} s: "
            f"open {term.url} to them, and run this again",
            UNREACHABLE,
        )
    if host.record.has_node and config.node_id not in term.founders:
        host.grant_access()
        with progress("starting the node and allocating its memory"):
            services_of(host).start_node(config)
    if not is_new:
        refill(host, config, others_are_off=others_are_off)
    view = _settle(host, config)
    say("The cluster's etcd now runs on this host.")
    if dead := ", ".join(sorted({*term.dead, *view.forgotten} - {*view.nodes, *view.restarting})):
        say(f"These nodes were declared dead, and values that only they held are lost: {dead}.")
        say(_IF_THEY_RETURN)
    return config


def refill(host: Installation, config: NodeConfig, *, others_are_off: bool = False) -> None:
    """Waits for the running nodes to restore the cluster metadata into this host's empty etcd.

    If a majority of the nodes is present, or ``others_are_off`` is set, it declares the absent
    nodes dead, so that the restored buckets stop waiting for them.
    """

    def missing(view: View) -> frozenset[NodeId]:
        return _absent(view).difference(view.forgotten)

    def is_complete(view: View) -> bool:
        return _has_all_records(view) and (_is_settled(view) or not missing(view))

    async def forget(authority: EtcdAuthority) -> None:
        await asyncio.gather(*map(authority.forget, missing(view)))

    view = _await(host, config, ROLL_CALL_S, is_complete)
    if view.meta is None:
        say(
            f"p2pkv: warning: {host.folders.etcd_data} has no records of the cluster, and no "
            "running node has written them back. Nodes that remember the cluster will not start; "
            "any other creates a new one, without tenants."
        )
    has_majority = _has_all_records(view) and is_majority(view.nodes.keys(), _absent(view))
    if (others_are_off or has_majority) and not _is_settled(view):
        if missing(view):
            say(_ABSENT.format(nodes=", ".join(sorted(missing(view)))))
            survey.change(settings.as_operator(config), forget)
        _settle(host, config)


def _has_working_etcd(host: Installation, config: NodeConfig) -> bool:
    if not (host.record.etcd_program and own_etcd.has_data(host)):
        return False
    try:
        view = own_etcd.read_cluster(own_etcd.start(host, config, advises=False))
    except (Failure, AuthorityUnavailable) as e:
        say(f"This host's etcd does not work: {e}")
        return False
    return view.meta is not None and not LocalCopy.read(config).conflicts_with(view)


def _begin_term(host: Installation, config: NodeConfig, others_are_off: bool) -> None:
    program, exchange = own_etcd.find_program(), TermExchange(config)
    with_etcd = msgspec.structs.replace(host.record, etcd_program=program)
    require_access(Installation(host.folders, with_etcd))
    descriptors.raise_limit()  # Each queried node needs several descriptors.
    with progress("querying the nodes"):
        roll = _call_the_roll(host, config, exchange, others_are_off)
    has_local_metadata = LocalCopy.read(config).records is not None
    starts_empty = not (roll.present or has_local_metadata)
    if starts_empty and (others := roll.voters - {config.node_id}):
        _require_consent_to_start_empty(exchange, others, others_are_off)
    _require_consent(roll, others_are_off, has_local_metadata)

    if host.record.has_node and config.node_id not in roll.present:
        # Stop systemd's restart loop. Otherwise the later start request could join a start attempt
        # that is already in progress, and fail with it.
        services_of(host).stop_node(config)
    own_etcd.remove(host)
    url = own_etcd.new_url(config, set())
    term = roll.term.taken_over(secrets.token_hex(8), url, roll.present, roll.voters)
    with progress("notifying the nodes"):
        _notify_founders(exchange, term)
    exchange.files.note_term(term)
    if starts_empty:  # Clear the saved voters, since a node listed there creates no new cluster.
        exchange.files.note_peers(Peers(exchange.files.peers().endpoints))
    own_etcd.write_settings(host, settings.with_present_etcd(config, term))
    host.update(etcd_program=program, etcd_term=term)
    _require_winning(host, config)


def _call_the_roll(
    host: Installation, config: NodeConfig, exchange: TermExchange, others_are_off: bool
) -> RollCall:
    """Queries every known node. Raises Failure if a node is not ready for a take-over."""
    term, saved_peers, view = exchange.files.term(), exchange.files.peers(), _read_view_once(config)
    places = {*(saved_peers.of_voters or term.founders.values())}
    places.update(record.control[0] for record in view.nodes.values() if record.control)
    if host.record.has_node:
        places.add(endpoint_of(config.advertised, config.control_port))
    if not places:
        raise Failure("this host knows of no node: run this on a host that has one", USAGE)
    responses: dict[str, TermReport | str] = {}
    queried: set[str] = set()
    while due := places - queried:
        queried |= due
        # Send the lowest term, so that this query cannot change any node's term.
        responses |= asyncio.run(exchange.ask(due, Term(), ROLL_CALL_S))
        reports = {place: r for place, r in responses.items() if not isinstance(r, str)}
        places.update(*(report.peers.of_voters for report in reports.values()))
    for place, report in responses.items():
        _require_fit(config, place, report, others_are_off)
    term = highest(term, *(report.term for report in reports.values()))
    present = {
        report.node: place
        for place, report in reports.items()
        if step_for(report.node, report.term, term) is not TermStep.REJOIN
    }
    if LocalCopy.read(config).conflicts_with(view) and (foreign := present.keys() & view.nodes):
        raise Failure(
            "nothing was changed, because these nodes run in a different cluster than this host "
            "was in, and would restore its metadata to the new etcd: "
            f"{', '.join(sorted(foreign))}. Stop them first",
            USAGE,
        )
    if not others_are_off and (living := _living(config, view) - present.keys()):
        raise Failure(
            f"nothing was changed, because {', '.join(sorted(living))} did not respond, although "
            "etcd lists them as running or restarting: wait for them, or pass --yes if they are "
            "off",
            USAGE,
        )
    voters = set[str]().union(
        view.nodes, _absent(view), *(r.peers.voters for r in reports.values())
    )
    return RollCall(term, present, voters or set(saved_peers.voters))


def _require_fit(config: NodeConfig, place: str, report: TermReport | str, is_told: bool) -> None:
    """Raises Failure if this node prevents a take-over. ``is_told`` stands for --yes."""
    if isinstance(report, str):
        why = "" if report == FOREIGN and is_told else report
    elif not report.trouble:
        why = ""
    elif report.node == config.node_id:
        why = f"{report.trouble}. Fix that, or take over on another host"
    elif not is_told:
        why = f"{report.trouble}. Fix that, or pass --yes"
    else:
        # The node follows the new etcd anyway. After a restart it queries its peers, like a node
        # that was absent.
        why = ""
        say(
            f"p2pkv: warning: {report.node} {report.trouble}. Until that is fixed, commands on "
            "its host cannot find the new etcd."
        )
    if why:
        raise Failure(f"nothing was changed, because the node at {place} {why}", USAGE)


def _read_view_once(config: NodeConfig) -> View:
    """Reads the cluster metadata with a short timeout. Returns an empty View if etcd is
    unavailable."""
    with suppress(AuthorityUnavailable, ConfigError):
        return own_etcd.read_cluster(replace(config, **{"etcd.total_timeout_s": RESPONSE_S}))
    return View()


def _living(config: NodeConfig, earlier: View) -> set[str]:
    view = _read_view_once(config) if earlier.meta else earlier
    return {*view.nodes, *view.restarting}


def _require_consent_to_start_empty(
    exchange: TermExchange, others: set[str], has_yes: bool
) -> None:
    """Asks the operator to confirm starting an empty cluster, and raises Failure otherwise.

    --yes does not count as consent, because it confirms only that the other hosts are powered off.
    """
    why = (
        f"no node responds, and {exchange.files.folder / RECORDS_FILE} is missing or damaged, so "
        "a take-over here would lose the tenants and the disk tiers. Run it on the host of "
        f"another node: {', '.join(sorted(others))}"
    )
    if has_yes or not sys.stdin.isatty():
        raise Failure(
            f"nothing was changed, because {why}. If none has that file, run this at a terminal "
            "without --yes to start an empty cluster",
            USAGE,
        )
    say(f"p2pkv: warning: {why}.")
    if not typer.confirm("Start an empty cluster instead?", err=True):
        raise Failure("nothing was changed")


def _require_consent(roll: RollCall, others_are_off: bool, has_local_metadata: bool) -> None:
    absent = roll.voters - roll.present.keys()
    if roll.present and not absent:
        return
    nobody = _FROM_LOCAL_METADATA if has_local_metadata else _WITHOUT_LOCAL_METADATA
    warning = _ABSENT.format(nodes=", ".join(sorted(absent))) if roll.present else nobody
    is_interactive = sys.stdin.isatty() and not others_are_off
    if not (is_interactive or others_are_off or is_majority(roll.present.keys(), roll.voters)):
        raise Failure(
            f"nothing was changed, because only {len(roll.present)} of "
            f"{len(roll.present) + len(absent)} nodes respond, and {', '.join(sorted(absent))} "
            "may only be partitioned. If they are stopped or powered off, run this again with "
            "--yes",
            USAGE,
        )
    say(warning)
    if is_interactive and not typer.confirm(
        "Are the absent nodes stopped, or their hosts powered off?", err=True
    ):
        raise Failure("nothing was changed")


def _notify_founders(exchange: TermExchange, term: Term) -> None:
    """Sends the new term to its founders, and waits until all have left the old etcd.

    The founders are the nodes that will restore the metadata into the new etcd. Raises Failure on a
    timeout, or if a concurrent take-over has won.
    """
    left, deadline = dict(term.founders), time.monotonic() + RECORDS_S
    while left:
        for report in asyncio.run(exchange.ask(left.values(), term, ROLL_CALL_S)).values():
            if not isinstance(report, str) and report.term.rank >= term.rank:
                if report.term.mark != term.mark:
                    raise _superseded_by(report.term)
                left.pop(report.node, None)
        if left and time.monotonic() > deadline:
            raise Failure(
                f"{', '.join(sorted(left))} stopped responding, and the others have no etcd until "
                "you run this again",
                UNREACHABLE,
            )
        pause(POLL_S if left else 0)


def _require_winning(host: Installation, config: NodeConfig) -> None:
    term = term_of(config.etcd)
    if term.mark != host.record.etcd_term.mark:
        own_etcd.remove(host)
        raise _superseded_by(term)


def _superseded_by(term: Term) -> Failure:
    return Failure(f"another take-over has won, and the cluster's etcd is at {term.url}")


def _await(
    host: Installation, config: NodeConfig, timeout_s: float, is_wanted: Callable[[View], bool]
) -> View:
    def is_over(view: View) -> bool:
        _require_winning(host, config)
        return is_wanted(view)

    with progress("waiting for the nodes to restore etcd's data and serve all buckets"):
        return own_etcd.await_view(config, timeout_s, is_over)


def _settle(host: Installation, config: NodeConfig) -> View:
    """Waits until no restored bucket record is provisional (I17), and returns the cluster metadata.

    A record is provisional until its members have accepted it. Raises Failure on a timeout.
    """
    view = _await(host, config, config.reset_after_s + RECORDS_S, _is_settled)
    if not _is_settled(view):
        raise Failure(
            "etcd runs here, but some buckets still wait for their nodes: check that all hosts "
            f"can reach {config.etcd.endpoints[0]}, or run `p2pkv init --take-over --yes` if some "
            "are off",
            UNREACHABLE,
        )
    return view


def _has_all_records(view: View) -> bool:
    return view.meta is not None and len(view.buckets) >= view.meta.bucket_count


def _is_settled(view: View) -> bool:
    return not has_provisional_records(view)


def _absent(view: View) -> frozenset[NodeId]:
    bucket_index = BucketIndex()
    bucket_index.catch_up(view.buckets)
    idle = (member.node for member in awaited_idle_voters(view))
    return voters_of(view, bucket_index).union(idle).difference(view.nodes)
