"""Installs, starts and removes the etcd that one host runs for its cluster."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

from p2pkv.cluster.etcd.term_files import can_move
from p2pkv.cluster.etcd.terms import Term, highest
from p2pkv.cluster.metadata.provisional import has_provisional_records
from p2pkv.cluster.metadata.records import View
from p2pkv.commands import survey
from p2pkv.commands.drain import POLL_S
from p2pkv.commands.hosts import addresses, certificates, settings
from p2pkv.commands.hosts.installation import (
    AUTHORITY_KEY,
    ETCD_ACCOUNT,
    ETCD_SETTINGS,
    Installation,
)
from p2pkv.commands.hosts.programs import pause
from p2pkv.commands.hosts.services import (
    ETCD,
    NODE,
    did_not_start,
    require_etcd_access,
    services_of,
)
from p2pkv.commands.output import MISS, UNREACHABLE, USAGE, Failure, progress, say
from p2pkv.config import NodeConfig
from p2pkv.errors import AuthorityUnavailable, ConfigError
from p2pkv.etcd_server import ENVIRONMENT, find_etcd, is_sound
from p2pkv.server.lifecycle.term_exchange import TermExchange

ETCD_START_S = 120.0
"""A new etcd may take this long from opening its port to its first response."""
FILL_S = 120.0
"""How long a command waits for the nodes to restore the cluster metadata into an empty etcd."""
IF_DAMAGED = "If etcd's data is damaged, `p2pkv init --take-over` here rebuilds it."


def find_program(alternative: str = "") -> str:
    """Returns the path of an etcd that is fit for production. Raises Failure."""
    remedy = (
        "Install one from github.com/etcd-io/etcd/releases, or with `apt-get install etcd-server` "
        f"(Debian 12 or later). Put it on PATH, or set {ENVIRONMENT} to its path. {alternative}"
    ).rstrip()
    try:
        program = find_etcd()
    except ConfigError:
        if os.environ.get(ENVIRONMENT):
            raise
        raise Failure(f"this host has no etcd. {remedy}", USAGE) from None
    if not is_sound(program):
        raise Failure(
            f"{program} does not run, is older than 3.4, or is one of 3.5.0 to 3.5.2, which can "
            f"corrupt their data (the extra `etcd` installs such a version). {remedy}",
            USAGE,
        )
    return os.path.abspath(program)


def new_url(config: NodeConfig, taken: set[int]) -> str:
    """Returns a client URL for a new etcd on this host, with a free port that is not in
    ``taken``."""
    port = addresses.free_port(config.bind, settings.ETCD_PORT, taken)
    return f"https://{addresses.with_port(config.advertised, port)}"


def require_reachable(config: NodeConfig) -> None:
    """Behind NAT, raises Failure unless this host can reach etcd's port at its advertised
    address."""
    if not addresses.is_own(config.advertised):
        with ExitStack() as stack:
            with suppress(OSError):  # etcd may listen there already.
                stack.enter_context(addresses.listen(config.bind, settings.ETCD_PORT))
            place = addresses.with_port(config.advertised, settings.ETCD_PORT)
            addresses.reach(f"https://{place}", "this host's etcd")


def catch_up(host: Installation, config: NodeConfig, heard: Term | None = None) -> NodeConfig:
    """Discovers etcd's current address, and returns ``config`` updated with it.

    ``heard`` is the etcd term from a ticket, if any. If a take-over has moved etcd from this host
    to another, the obsolete local etcd is removed.
    """
    if not can_move(config.etcd):
        return config
    exchange = TermExchange(config)
    # Include the term from installed.json. The engines' user can delete the node's term file, and
    # that must not make this etcd look obsolete and erase its data.
    term = asyncio.run(exchange.learn(highest(host.record.etcd_term, heard or Term())))
    exchange.files.note_term(term)
    if host.record.etcd_program and host.record.etcd_term.mark != term.mark:
        say(f"The cluster's etcd is now at {term.url}, so the one on this host is removed.")
        remove(host)
    return settings.with_present_etcd(config)


def write_settings(host: Installation, config: NodeConfig) -> None:
    taken = {urlsplit(config.etcd.endpoints[0]).port or 0}
    host.write(ETCD_SETTINGS, settings.etcd_file(host, config, taken))
    try:
        certify(host, config)
    except Failure as e:  # Nodes accept the former certificate at any address.
        say(f"p2pkv: warning: etcdctl will need --insecure-skip-tls-verify, because {e}")


def certify(host: Installation, config: NodeConfig) -> None:
    """Issues and installs a certificate for etcd's current address. Raises Failure."""
    etcd, authority_key = config.etcd, host.path(AUTHORITY_KEY)
    if not authority_key.exists():
        raise Failure(
            f"this host lacks {authority_key}, which certifies etcd's new address. Revoking the "
            "tickets (`p2pkv init --revoke`, see security.md) creates a new one"
        )
    certificate = certificates.new_certificate(
        Path(etcd.key_file), _address_in(etcd.endpoints[0]), Path(etcd.ca_file), authority_key
    )
    host.write_shared({"etcd.cert_file": certificate})


def _address_in(url: str) -> str:
    return str(urlsplit(url).hostname)


def start(host: Installation, config: NodeConfig, *, advises: bool = True) -> NodeConfig:
    """Starts etcd if necessary, waits until it responds, and returns ``config`` with its address.

    If ``advises`` is true and etcd fails to start from existing data, the error suggests
    ``p2pkv init --take-over``.
    """
    former, services = host.record.etcd_program, services_of(host)
    has_former, had_data = os.access(former, os.X_OK), has_data(host)
    # Prefer the recorded binary, so that a different PATH cannot silently change etcd's version.
    program = former if has_former and not os.environ.get(ENVIRONMENT) else find_program()
    require_etcd_access(host, program)
    if program != former:
        services.require_room(ETCD_ACCOUNT)
        say(f"Changing the etcd binary to {program}.")
        services.change_etcd(program)
    with progress("starting etcd"):
        config = _follow_the_host(host, config)
        try:
            _run(host, config)
        except (Failure, AuthorityUnavailable, ConfigError) as e:
            if program != former and has_former:
                services.change_etcd(former)
                _run(host, config)
                say(f"Rolled back to {former}.")
            elif advises and had_data and isinstance(e, Failure):
                raise Failure(f"{e}\n{IF_DAMAGED}", e.code) from None
            raise
    return config


def _run(host: Installation, config: NodeConfig) -> None:
    """Starts etcd, and retries a read until it succeeds or etcd exits.

    ConfigError is retried too: etcd opens its port before loading its data, and the client reports
    the stalled handshake as a configuration error.
    """
    services, deadline = services_of(host), time.monotonic() + ETCD_START_S
    services.start_etcd(config)
    while True:
        try:
            read_cluster(config)
        except (AuthorityUnavailable, ConfigError):
            if not services.is_running(ETCD):
                raise did_not_start(ETCD, services.log_tail(ETCD)) from None
            if time.monotonic() > deadline:
                raise
            pause(POLL_S)
        else:
            return


def _follow_the_host(host: Installation, config: NodeConfig) -> NodeConfig:
    """If the host's address has changed, moves etcd to the new address and notifies the nodes.

    etcd keeps its data. Returns ``config`` with etcd's resulting URL.
    """
    url = config.etcd.endpoints[0]
    inner = settings.read_variables(host.path(ETCD_SETTINGS)).get("ETCD_LISTEN_CLIENT_URLS", url)
    can_listen = addresses.is_own(_address_in(inner.split(",")[0]))
    if (can_listen and _address_in(url) == config.advertised.lower()) or not can_move(config.etcd):
        return config
    exchange = TermExchange(config)
    if addresses.is_own(_address_in(url)):
        responses = asyncio.run(exchange.ask(exchange.files.peers().of_voters, Term()))
        for place, why in responses.items():
            if isinstance(why, str):
                say(f"p2pkv: warning: etcd stays at {url}, because the node at {place} {why}")
                return config
    services_of(host).require_room(ETCD_ACCOUNT)
    services_of(host).stop_etcd()
    term = exchange.files.term().moved(new_url(config, set()))
    config = settings.with_present_etcd(config, term)
    write_settings(host, config)
    host.update(etcd_term=term)
    exchange.files.note_term(term)
    asyncio.run(exchange.ask((term.founders | exchange.files.peers().endpoints).values(), term))
    return config


def has_data(host: Installation) -> bool:
    return (host.folders.etcd_data / "member").exists()


def remove(host: Installation) -> None:
    services_of(host).remove_etcd()
    host.remove_etcd()


def read_cluster(config: NodeConfig) -> View:
    """Returns the cluster metadata, which is empty until the first node has started."""
    try:
        return survey.read_view(settings.as_operator(config))
    except Failure as e:
        if e.code != MISS:
            raise
        return View()


def read_filled(host: Installation, config: NodeConfig) -> View:
    """Returns the cluster metadata, waiting first if the nodes are restoring it into an empty etcd.

    Call this before stopping the local node, which loses its values if it stops during the restore.
    It does not wait if that node is not running. Raises Failure after FILL_S, and the errors of
    ``read_cluster``.
    """
    view = read_cluster(config)
    if _is_filled(view) or not services_of(host).is_running(NODE):
        return view
    with progress("waiting for the nodes to restore etcd's data"):
        view = await_view(config, FILL_S, _is_filled)
    if not _is_filled(view):
        raise Failure(
            f"the nodes are still restoring etcd's data after {FILL_S:.0f} s: see `p2pkv status`, "
            "and run this again",
            UNREACHABLE,
        )
    return view


def _is_filled(view: View) -> bool:
    has_all = view.meta is not None and len(view.buckets) >= view.meta.bucket_count
    return has_all and not has_provisional_records(view)


def await_view(config: NodeConfig, timeout_s: float, is_wanted: Callable[[View], bool]) -> View:
    """Polls the cluster metadata until ``is_wanted`` accepts it or time runs out, and returns it.

    Raises AuthorityUnavailable or ConfigError if etcd does not respond by then.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        is_late = time.monotonic() > deadline
        try:
            view = read_cluster(config)
        except (AuthorityUnavailable, ConfigError):
            if is_late:
                raise
        else:
            if is_wanted(view) or is_late:
                return view
        pause(POLL_S)
