"""Mutual challenge-response authentication of a data connection, without revealing the secret key.

::

    preface    "P2KVKEYS" · version u8 · session id · client's nonce (16 bytes)      client
    challenge  node's nonce (16 bytes) · proof                                       node
    response   proof                                                                 client

A proof is the HMAC of the sender's role, the preface and the node's nonce. The HMAC's secret is
derived from the key that the client holds (the cluster's or a tenant's), and is valid for one
session. The node delivers the secret over the ZeroMQ control connection, encrypted by CURVE, in
place of the shorter session token that a cluster without a key uses.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
import socket

MAGIC = b"P2KVKEYS"
SECRET_BYTES = PROOF_BYTES = 32
NONCE_BYTES = 16
CHALLENGE_BYTES = NONCE_BYTES + PROOF_BYTES


def nonce() -> bytes:
    return secrets.token_bytes(NONCE_BYTES)


def exchange(secret: bytes, preface: bytes, nodes_nonce: bytes) -> tuple[bytes, bytes]:
    """Returns the node's challenge, and the response that a client with the secret gives."""
    node, client = (
        hmac.digest(secret, who + preface + nodes_nonce, "sha256") for who in (b"N", b"C")
    )
    return nodes_nonce + node, client


class Prover:
    """The client's side of the challenge, after it has sent ``preface``."""

    def __init__(self, secret: bytes, preface: bytes) -> None:
        self._secret = secret
        self._preface = preface
        self._received = bytearray()

    def respond(self, sock: socket.socket) -> bytes:
        """Reads and checks the challenge, and returns the response.

        Raises what ``receive`` raises.
        """
        given = receive(sock, self._received, CHALLENGE_BYTES)
        challenge, response = exchange(self._secret, self._preface, given[:NONCE_BYTES])
        if not hmac.compare_digest(challenge, given):
            raise PermissionError("the peer did not authenticate with the cluster key")
        return response

    async def prove(self, sock: socket.socket) -> None:
        """Waits for the challenge, and sends the response."""
        loop = asyncio.get_running_loop()
        while missing := CHALLENGE_BYTES - len(self._received):
            if not (more := await loop.sock_recv(sock, missing)):
                break
            self._received += more
        await loop.sock_sendall(sock, self.respond(sock))


def receive(sock: socket.socket, so_far: bytearray, size: int) -> bytes:
    """Receives exactly ``size`` bytes. Raises OSError; after BlockingIOError, call it again."""
    while len(so_far) < size:
        if not (more := sock.recv(size - len(so_far))):
            raise ConnectionResetError("the peer closed the connection")
        so_far += more
    return bytes(so_far)
