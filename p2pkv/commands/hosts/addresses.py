"""Chooses a host's address and ports, and checks other hosts' addresses and ports."""

from __future__ import annotations

import errno
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from p2pkv.commands.output import UNREACHABLE, USAGE, Failure, say
from p2pkv.config import host_files
from p2pkv.config.config_syntax import is_host_name

CONNECT_S = 5.0
_SIOCGIFADDR = 0x8915
_IPV6_ADDR_PREFERENCES = 72
_IPV6_PREFER_SRC_PUBLIC = 2
_PORTS_TRIED = 100


def own_address() -> str:
    """Returns this host's IPv4 address. Raises Failure if it has none, or the choice is
    ambiguous."""
    addresses = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # The interface has no address.
                response = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("40s", name.encode()))
                addresses[name] = socket.inet_ntoa(response[20:24])
    return choose_address(addresses, Path("/proc/net/route").read_text())


def choose_address(by_interface: Mapping[str, str], routes: str) -> str:
    """Returns the default route's interface address, or else the only non-loopback address.

    ``routes`` is the content of /proc/net/route, which lists the preferred default route first.
    """
    usable = {name: ip for name, ip in by_interface.items() if not ip.startswith("127.")}
    for line in routes.splitlines()[1:]:
        interface, _, _, _, _, _, _, mask, *_ = line.split()
        if int(mask, 16) == 0 and interface in usable:
            return usable[interface]
    if len(usable) == 1:
        return next(iter(usable.values()))
    found = ", ".join(usable.values()) or "no IPv4 address but loopback"
    raise Failure(
        f"pass --address to choose how other hosts reach this one; this host has {found}",
        USAGE,
    )


def with_port(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def listen(address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, port), family=family)


def free_port(address: str, usual: int, taken: set[int]) -> int:
    """Returns the first free port from ``usual`` on, and adds it to ``taken``. Raises Failure."""
    for port in range(usual, usual + _PORTS_TRIED):
        if port in taken:
            continue
        try:
            listen(address, port).close()
        except OSError as e:
            if e.errno == errno.EADDRINUSE:
                continue
            raise Failure(
                f"cannot listen on {address}: pass an --address that this host has. Behind NAT, "
                "set P2PKV_ADVERTISE to the external address",
                USAGE,
            ) from None
        taken.add(port)
        return port
    raise Failure(f"no port from {usual} to {usual + _PORTS_TRIED - 1} is free on {address}")


def is_own(address: str) -> bool:
    """Returns True if this host can listen on the address."""
    try:
        free_port(address, 0, set())
    except Failure:
        return False
    return True


def require_own(address: str, settings: Path) -> None:
    """Raises Failure unless the configured ``address`` belongs to this host.

    This detects another host's settings, for example in a shared home directory.
    """
    if not is_own(address):
        raise Failure(
            f"{settings} is for {address}, which this host does not have. If hosts share that "
            f"folder, give each its own in {host_files.VARIABLE}. If the address has changed, run "
            "`p2pkv init` with the new --address first.",
            USAGE,
        )


def toward_etcd(endpoints: Sequence[str]) -> str:
    """Returns this host's source address for connections to etcd. Raises Failure."""
    address = reach_etcd(endpoints)
    # A host that runs a member of etcd may resolve its own name to loopback.
    has_names = is_host_name(str(urlsplit(endpoints[0]).hostname))
    return own_address() if has_names and ipaddress.ip_address(address).is_loopback else address


def reach_etcd(endpoints: Sequence[str]) -> str:
    """Connects to the first reachable etcd endpoint, and returns this host's source address.

    Raises Failure if no endpoint is reachable.
    """
    for endpoint in endpoints[:-1]:
        try:
            return reach(endpoint, "etcd")
        except Failure as e:
            say(str(e))
    return reach(endpoints[-1], "etcd")


def _stable_address(connection: socket.socket) -> str:
    """Returns a stable local address on the route to the connection's peer.

    An IPv6 connection may use a temporary (privacy) source address, which expires within days.
    """
    if connection.family == socket.AF_INET6:
        with suppress(OSError), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC)
            probe.connect(connection.getpeername())
            return str(probe.getsockname()[0])
    return str(connection.getsockname()[0])


def reach(url: str, owner: str) -> str:
    """Opens a TCP connection to ``url``, and returns this host's source address.

    Raises Failure if it cannot connect. ``owner`` names the server in that error message.
    """
    place = urlsplit(url)
    try:
        with socket.create_connection((place.hostname, place.port or 0), CONNECT_S) as connection:
            return _stable_address(connection)
    except OSError as e:
        raise Failure(
            f"cannot reach {owner} at {place.netloc} ({e.strerror or e}): check that it is "
            f"running, and open TCP port {place.port} of {place.hostname} to this host",
            UNREACHABLE,
        ) from None
