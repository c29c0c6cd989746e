"""Where a member listens, and how it tells the others that it is empty."""

from __future__ import annotations

import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from p2pkv.etcd_member.admin import TIMEOUT_S

CLIENT_PORT = 2379
PEER_PORT = 2380
EMPTY_PORT = 2381
"""This port answers only while the member has no data."""
SETUP_URL = "http://127.0.0.1:2382"
"""A new cluster listens here until it requires passwords, so no other pod ever finds it open."""


class Address(NamedTuple):
    host: str

    @property
    def client_url(self) -> str:
        return f"http://{self.host}:{CLIENT_PORT}"

    @property
    def peer_url(self) -> str:
        return f"http://{self.host}:{PEER_PORT}"


def is_empty(member: Address) -> bool:
    """Returns True if the member says that it has no data.

    It says so by its name, because DNS may still give an address that another pod has by now.
    """
    try:
        with socket.create_connection((member.host, EMPTY_PORT), TIMEOUT_S) as connection:
            return connection.recv(1024) == member.host.encode()
    except OSError:
        return False


@contextmanager
def announcing_empty(member: Address, bind: str) -> Iterator[None]:
    """Makes ``is_empty(member)`` true while the block runs."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.sendall(member.host.encode())

    class Server(socketserver.TCPServer):
        address_family = socket.AF_INET6 if ":" in bind else socket.AF_INET
        allow_reuse_address = True

    with Server((bind, EMPTY_PORT), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
