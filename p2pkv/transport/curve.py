"""The server side of CurveZMQ, for clients that use libzmq. libsodium does the encryption.

C and S are the permanent keys of client and server. S is derived from the cluster's key, and C from
that or from a tenant's. C' and S' are ephemeral keys for one connection, so a permanent key that
leaks later cannot decrypt recorded traffic (forward secrecy). Below, ``box[X](A to B)`` is X,
authenticated by the key A and encrypted for the key B.

::

    HELLO     version · padding · C' · nonce · box[zeros](C' to S)
    WELCOME   nonce · box[S' · cookie](S to C')
    INITIATE  cookie · nonce · box[C · nonce · box[C' · S](C to S') · properties](C' to S')
    READY     nonce · box[properties](S' to C')
    MESSAGE   nonce · box[flags · frame]                                            both ways

The cookie lets a server stay stateless between WELCOME and INITIATE. This server keeps state, so
its cookie is random. Replay protection comes from the INITIATE box, which is encrypted for the
fresh S'.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Mapping
from struct import Struct

from nacl import bindings as sodium
from nacl.exceptions import CryptoError

from p2pkv.errors import ProtocolError
from p2pkv.protocol.wire import Buffer
from p2pkv.transport.cluster_key import Key, Keys, Purpose
from p2pkv.transport.guard import Refusal, Refused

HELLO = Struct("2s72x32s8s80s")
INITIATE = Struct("96s8s")
VOUCH = Struct("32s16s80s")
MESSAGE = b"\x07MESSAGE"
MORE, COMMAND = 1, 2


class CurveConnection:
    """The server's state of one connection, from its HELLO on. All methods raise ProtocolError."""

    def __init__(self, keys: Keys, hello: bytes) -> None:
        if len(hello) != HELLO.size or hello[:2] != b"\x01\x00":
            raise ProtocolError("expected a CurveZMQ 1.0 HELLO")
        _, self._client, self._received, box = HELLO.unpack(hello)
        self.key, shared = self._key_of(keys, box)
        public, self._secret = sodium.crypto_box_keypair()
        self._shared = sodium.crypto_box_beforenm(self._client, self._secret)
        self._cookie, nonce = secrets.token_bytes(96), secrets.token_bytes(16)
        self._sent = 0
        box = sodium.crypto_box_afternm(public + self._cookie, b"WELCOME-" + nonce, shared)
        self.welcome = nonce + box

    def _key_of(self, keys: Keys, box: bytes) -> tuple[Key, bytes]:
        for key in filter(None, keys):
            try:
                shared = sodium.crypto_box_beforenm(self._client, key.derive(Purpose.CURVE_SERVER))
                sodium.crypto_box_open_afternm(box, b"CurveZMQHELLO---" + self._received, shared)
            except CryptoError:
                continue
            return key, shared
        raise Refused(Refusal.WRONG_KEY)

    def initiate(self, body: bytes, tenant_keys: Mapping[bytes, Key]) -> bytes:
        """Authenticates the client's INITIATE command, and returns its ZMTP properties.

        Sets ``self.key`` to the key that the client holds. ``tenant_keys`` maps each tenant's
        permanent public key (C) to its key.
        """
        if len(body) < INITIATE.size:
            raise ProtocolError("truncated INITIATE")
        cookie, nonce = INITIATE.unpack_from(body)
        plain = self._open(b"CurveZMQINITIATE", nonce, body[INITIATE.size :])
        if len(plain) < VOUCH.size or not hmac.compare_digest(cookie, self._cookie):
            raise ProtocolError("an INITIATE that does not follow our WELCOME")
        named, nonce, box = VOUCH.unpack_from(plain)
        key = tenant_keys.get(named, self.key)
        if key.nodes_public != self.key.nodes_public or not self._vouches(key, nonce, box):
            raise Refused(Refusal.WRONG_KEY)
        self.key = key
        return plain[VOUCH.size :]

    def _vouches(self, key: Key, nonce: bytes, box: bytes) -> bool:
        """Returns True if the client's vouch box proves that it holds ``key``."""
        client, server = key.own_public, key.nodes_public
        try:
            vouched = sodium.crypto_box_open(box, b"VOUCH---" + nonce, client, self._secret)
        except CryptoError:
            return False
        return hmac.compare_digest(vouched, self._client + server)

    def ready(self, properties: bytes) -> bytes:
        return self._seal(b"", b"CurveZMQREADY---", properties)

    def seal(self, frame: Buffer, *, more: bool = False, command: bool = False) -> bytes:
        """Encrypts a frame as a MESSAGE. Send messages in the order of these calls, because their
        nonces are sequential."""
        flags = bytes((more * MORE | command * COMMAND,))
        return self._seal(MESSAGE, b"CurveZMQMESSAGES", flags + frame)

    def open(self, message: Buffer) -> tuple[memoryview, bool, bool]:
        """Decrypts a MESSAGE. Returns the frame, whether more follow, and whether it is a
        command.
        """
        plain = self._open(b"CurveZMQMESSAGEC", bytes(message[8:16]), bytes(message[16:]))
        if message[:8] != MESSAGE or not plain:
            raise ProtocolError("expected a MESSAGE")
        return memoryview(plain)[1:], bool(plain[0] & MORE), bool(plain[0] & COMMAND)

    def _seal(self, name: bytes, prefix: bytes, plain: bytes) -> bytes:
        self._sent += 1
        nonce = self._sent.to_bytes(8, "big")
        return name + nonce + sodium.crypto_box_afternm(plain, prefix + nonce, self._shared)

    def _open(self, prefix: bytes, nonce: bytes, box: bytes) -> bytes:
        # Require consecutive nonces. Accepting any higher nonce would let an on-path attacker drop
        # frames unnoticed.
        if int.from_bytes(nonce, "big") != int.from_bytes(self._received, "big") + 1:
            raise ProtocolError("an encrypted frame is out of sequence")
        self._received = nonce
        try:
            return sodium.crypto_box_open_afternm(box, prefix + nonce, self._shared)
        except CryptoError:
            raise ProtocolError("an encrypted frame failed authentication") from None
