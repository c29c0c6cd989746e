"""Finding the user at the other end of a connection, by netlink and in /proc."""

import errno
import os
import socket
from contextlib import ExitStack

import pytest

from p2pkv.host import socket_owners
from p2pkv.host.socket_owners import TcpEnd, owner_of

OTHER = 4711 if os.geteuid() == 0 else os.geteuid()
"""Only root can give a socket to another user."""


@pytest.fixture(autouse=True, params=["netlink", "no netlink", "no tcp_diag"])
def kernel(request, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.EPROTONOSUPPORT, "no sock_diag")

    if request.param != "netlink":
        ask = unsupported if request.param == "no netlink" else lambda *_: None
        monkeypatch.setattr(socket_owners, "_ask_netlink", ask)


@pytest.fixture(params=["127.0.0.1", "::1", "::ffff:127.0.0.1", "0.0.0.0"])
def connected(request):
    """A listener, and a connection that it has not accepted yet. Both belong to OTHER."""
    to = request.param.replace("0.0.0.0", "127.0.0.1")
    bound = request.param.removeprefix("::ffff:")
    with ExitStack() as stack:
        family = socket.AF_INET6 if ":" in bound else socket.AF_INET
        try:
            listener = stack.enter_context(socket.create_server((bound, 0), family=family))
            client = stack.enter_context(socket.create_connection((to, listener.getsockname()[1])))
        except OSError as e:
            pytest.skip(f"this host has no {to}: {e}")
        os.fchown(listener.fileno(), OTHER, -1)
        os.fchown(client.fileno(), OTHER, -1)
        yield listener, client


def ends(sock):
    return TcpEnd.of(sock.getpeername()), TcpEnd.of(sock.getsockname())


def test_a_connection_belongs_to_the_listener_until_it_is_accepted(connected):
    listener, client = connected
    assert owner_of(*ends(client), accepted=False) == OTHER
    with listener.accept()[0] as server:
        assert owner_of(*ends(client), accepted=False) == os.geteuid()
        assert owner_of(*ends(server), accepted=True) == OTHER


def test_a_peer_that_only_stops_sending_keeps_its_user(connected):
    listener, client = connected
    with listener.accept()[0] as server:
        client.shutdown(socket.SHUT_WR)
        assert server.recv(1) == b""
        assert owner_of(*ends(server), accepted=True) == OTHER


def test_a_closed_socket_is_not_taken_for_roots(connected):
    listener, client = connected
    client.close()
    with listener.accept()[0] as server, pytest.raises(ConnectionResetError):
        owner_of(*ends(server), accepted=True)


def test_a_listener_does_not_vouch_for_a_peer_that_claims_its_port(connected):
    _, client = connected
    listening, own = ends(client)
    assert owner_of(listening, TcpEnd(own.address, 1), accepted=True) is None


def test_a_peer_on_another_host_has_no_owner():
    peer, own = TcpEnd.of(("192.0.2.1", 1)), TcpEnd.of(("192.0.2.2", 2))
    assert owner_of(peer, own, accepted=False) is None
