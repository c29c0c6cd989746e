"""Installs, starts and removes the etcd that one host runs for its cluster."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from p2pkv.commands import survey
from p2pkv.commands.drain import POLL_S
from p2pkv.commands.hosts import addresses, settings
from p2pkv.commands.hosts.installation import ETCD_SETTINGS, Installation
from p2pkv.commands.hosts.programs import pause
from p2pkv.commands.hosts.services import services_of
from p2pkv.commands.output import MISS, USAGE, Failure, progress, say
from p2pkv.config import NodeConfig
from p2pkv.errors import AuthorityUnavailable, ConfigError
from p2pkv.etcd.term_files import can_move
from p2pkv.etcd.terms import Term, highest
from p2pkv.etcd_server import ENVIRONMENT, find_etcd, is_sound
from p2pkv.lifecycle.term_exchange import TermExchange
from p2pkv.placement.records import View

ETCD_START_S = 120.0
"""A new etcd may take this long from opening its port to its first answer."""


def find_program(alternative: str = "") -> str:
    """Returns the path of an etcd that is fit for production. Raises Failure."""
    way_out = (
        "Install one from github.com/etcd-io/etcd/releases, or with `apt-get install etcd-server` "
        f"(Debian 12 or later). Put it on PATH, or its path into {ENVIRONMENT}. {alternative}"
    ).rstrip()
    try:
        program = find_etcd()
    except ConfigError:
        if os.environ.get(ENVIRONMENT):
            raise
        raise Failure(f"this host has no etcd. {way_out}", USAGE) from None
    if not is_sound(program):
        raise Failure(
            f"{program} does not run, is older than 3.4, or is one of 3.5.0 to 3.5.2, which can "
            f"corrupt their data (the extra `etcd` has such a one). {way_out}",
            USAGE,
        )
    return os.path.abspath(program)


def new_url(config: NodeConfig, taken: set[int]) -> str:
    """Returns the address for an etcd beside this node."""
    port = addresses.free_port(config.bind, settings.ETCD_PORT, taken)
    return f"https://{addresses.with_port(config.advertised, port)}"


def catch_up(host: Installation, config: NodeConfig, heard: Term | None = None) -> NodeConfig:
    """Finds out where the cluster's etcd is now, and returns the settings with that address.

    If another host has taken over from this one, the etcd here is removed.
    """
    if not can_move(config.etcd):
        return config
    exchange = TermExchange(config)
    # The engines' user can remove the node's note, which must not cost etcd its data.
    term = asyncio.run(exchange.learn(highest(host.record.etcd_term, heard or Term())))
    exchange.files.note_term(term)
    if host.record.etcd_program and host.record.etcd_term.mark != term.mark:
        say(f"The cluster's etcd is now at {term.url}, so the one on this host is removed.")
        remove(host)
    return settings.with_present_etcd(config)


def write_settings(host: Installation, config: NodeConfig) -> None:
    taken = {urlsplit(config.etcd.endpoints[0]).port or 0}
    host.write(ETCD_SETTINGS, settings.etcd_file(host, config, taken))


def start(host: Installation, config: NodeConfig) -> NodeConfig:
    """Starts etcd unless it runs, and returns the settings with its address once it answers."""
    with progress("starting etcd"):
        config = _follow_the_host(host, config)
        services_of(host).start_etcd(config)
        # etcd opens its port earlier, and its client takes a handshake that nobody answers for a
        # wrong setting.
        await_view(config, ETCD_START_S, lambda view: True)
    return config


def _follow_the_host(host: Installation, config: NodeConfig) -> NodeConfig:
    """Gives etcd the node's address, if the host has lost the former one. The data stay."""
    address = str(urlsplit(config.etcd.endpoints[0]).hostname)
    if address == config.advertised or addresses.is_own(address) or not can_move(config.etcd):
        return config
    services_of(host).stop_etcd()
    exchange = TermExchange(config)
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
    """Returns the cluster's records, which are empty until its first node has started."""
    try:
        return survey.read_view(settings.as_operator(config))
    except Failure as e:
        if e.code != MISS:
            raise
        return View()


def await_view(config: NodeConfig, timeout_s: float, is_wanted: Callable[[View], bool]) -> View:
    """Returns the records once they are as wanted, or else as they are after the timeout.

    Raises AuthorityUnavailable or ConfigError if etcd does not answer by then.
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
