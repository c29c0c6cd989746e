"""Finds the user who owns the other end of a TCP connection within this host.

Linux has no SO_PEERCRED for TCP, so the other end is looked up by its addresses with sock_diag(7).
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from struct import Struct
from typing import Any, NamedTuple

from p2pkv.host.interrupts import raise_if_interrupt

IpAddress = IPv4Address | IPv6Address

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_HEADER = Struct("=IHH8x")
"""nlmsghdr: length, type and flags."""
_REQUEST = Struct("=BB2x4s2s2s16s16s4x8s")
"""inet_diag_req_v2: family, protocol, states, both ports, both addresses and the cookie."""
_RESPONSE = Struct("=xB62xII")
"""inet_diag_msg: state, uid and inode."""
_ALL_STATES, _NO_COOKIE = b"\xff" * 4, b"\xff" * 8
_ESTABLISHED, _SYN_RECV, _LISTEN = 1, 3, 10
_WORD = Struct("=I")
_TABLES = Path("/proc/net/tcp"), Path("/proc/net/tcp6")


class TcpEnd(NamedTuple):
    """One end of a TCP connection."""

    address: IpAddress
    port: int

    @classmethod
    def of(cls, name: tuple[Any, ...]) -> TcpEnd:
        """Converts a result of ``getsockname``. IPv4-mapped addresses become IPv4 addresses."""
        address = ip_address(name[0])
        return cls(getattr(address, "ipv4_mapped", None) or address, name[1])


class _Socket(NamedTuple):
    state: int
    uid: int
    inode: int
    """Is 0 unless a process has the socket open. ``uid`` may then be 0 for any user's socket."""


def owner_of(peer: TcpEnd, own: TcpEnd, *, accepted: bool) -> int | None:
    """Returns the uid that owns the peer's end, or None if that end is not on this host.

    ``accepted`` says that the peer has opened the connection. Raises ConnectionResetError if the
    peer has closed its end, and OSError if the kernel cannot be asked.
    """
    found = _find(peer, own)
    if found and not (accepted or found.inode) and found.state in (_ESTABLISHED, _SYN_RECV):
        # The connection waits to be accepted, and would not outlive its listener.
        found = _find(peer, TcpEnd(own.address, 0)) or found
    if found is None or (accepted and found.state == _LISTEN):
        return None
    if not found.inode:
        raise ConnectionResetError(errno.ECONNRESET, "the peer closed the connection")
    return found.uid


def _find(local: TcpEnd, remote: TcpEnd) -> _Socket | None:
    """Returns the socket that gets the packets from ``remote`` to ``local``."""
    try:
        if found := _ask_netlink(local, remote):
            return found
    except OSError as e:
        raise_if_interrupt(e)
    # Sandboxes such as gVisor have no sock_diag, and a kernel without the module tcp_diag responds
    # as if the socket did not exist. Reading all sockets is much slower.
    return _search_proc(local, remote)


def _ask_netlink(local: TcpEnd, remote: TcpEnd) -> _Socket | None:
    family = socket.AF_INET if local.address.version == 4 else socket.AF_INET6
    ports = local.port.to_bytes(2), remote.port.to_bytes(2)
    addresses = local.address.packed, remote.address.packed
    body = _REQUEST.pack(family, socket.IPPROTO_TCP, _ALL_STATES, *ports, *addresses, _NO_COOKIE)
    head = _HEADER.pack(_HEADER.size + len(body), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(head + body)  # The kernel queues its response before this returns.
        response = kernel.recv(4096)
    if _HEADER.unpack_from(response)[1] != _SOCK_DIAG_BY_FAMILY:
        return None
    return _Socket(*_RESPONSE.unpack_from(response, _HEADER.size))


def _search_proc(local: TcpEnd, remote: TcpEnd) -> _Socket | None:
    listener = None
    for here, there, found in _sockets_in_proc(local.port):
        if (here, there) == (local, remote):
            return found
        if found.state == _LISTEN and (here == local or here.address.is_unspecified):
            listener = found if here == local else listener or found
    return listener


def _sockets_in_proc(port: int) -> Iterator[tuple[TcpEnd, TcpEnd, _Socket]]:
    """Yields the sockets that have this local port, each after its own and its peer's end."""
    for table in filter(Path.exists, _TABLES):
        for row in table.read_text().splitlines()[1:]:
            _, here, there, state, _, _, _, uid, _, inode, *_ = row.split()
            if here.endswith(f":{port:04X}"):
                yield _parsed(here), _parsed(there), _Socket(int(state, 16), int(uid), int(inode))


def _parsed(text: str) -> TcpEnd:
    """Parses an address and a port in /proc, which prints an address as native 32-bit words."""
    words, _, port = text.partition(":")
    packed = b"".join(_WORD.pack(int(words[at : at + 8], 16)) for at in range(0, len(words), 8))
    return TcpEnd.of((packed, int(port, 16)))
