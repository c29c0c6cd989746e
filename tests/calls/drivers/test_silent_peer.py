"""A call that waits for a silent node sleeps, and leaves the interpreter to its program."""

import socket

import pytest
from keyside import NEW, key_file

from p2pkv import Client, P2PKVError
from p2pkv.calls.drivers.peer import NodePeer


def test_a_client_with_a_key_does_not_poll_for_the_handshake(tmp_path, monkeypatch):
    key = key_file(tmp_path / "key", NEW)
    looks, look = [], NodePeer._readable
    monkeypatch.setattr(NodePeer, "_readable", lambda peer: looks.append(look(peer)))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        seed = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        with Client(seeds=seed, key_file=key, timeout=1) as kv, pytest.raises(P2PKVError):
            kv.get("key")
    assert len(looks) < 50
