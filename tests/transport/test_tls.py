"""TLS on a data connection: who is admitted, and that it can be polled like a plain socket."""

import hmac
import random
import select
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import compress, product
from pathlib import Path
from subprocess import PIPE

import pytest

from p2pkv._native import _build
from p2pkv.config import ClientConfig, NodeConfig, build, load
from p2pkv.errors import ConfigError, ProtocolError
from p2pkv.transport import stream, tls
from p2pkv.transport.stream import advance
from p2pkv.transport.trailers import trailer, without_trailer

SECRET = bytes(range(32))


@pytest.fixture
def ends():
    assert not tls.lack()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = tls.TlsSocket.of(socket.create_connection(listener.getsockname()))
        with near, tls.TlsSocket.of(listener.accept()[0]) as far:
            for sock in near, far:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 30_000)
            yield near, far


def shake_hands(near, far, secret=SECRET, preface=b"preface"):
    client, node = tls.Handshake(secret, preface), tls.Handshake(SECRET, b"preface", accepts=True)
    near.sendall(hello := client.hello())
    for side, sock in (node, far), (client, near), (node, far):
        assert readable(sock, 10)
        with suppress(BlockingIOError):
            side.respond(sock)
    assert tls.state_of(near)
    assert tls.state_of(far)
    return hello


def readable(sock, timeout_s=0):
    return bool(select.select([sock], [], [], timeout_s)[0])


@pytest.mark.parametrize("wrong", [{"secret": bytes(32)}, {"preface": b"another"}])
def test_another_secret_or_preface_is_refused(ends, wrong):
    with pytest.raises(PermissionError):
        shake_hands(*ends, **wrong)


def test_the_client_offers_only_aes_128_gcm_with_a_key_exchange(ends):
    hello = shake_hands(*ends)
    assert bytes.fromhex("002b0003020304") in hello  # supported_versions: only TLS 1.3
    assert bytes.fromhex("002d00020101") in hello  # psk_key_exchange_modes: only psk_dhe_ke
    suites = hello[78 : 78 + int.from_bytes(hello[76:78], "big")]
    assert suites.removesuffix(b"\0\xff") == b"\x13\x01"


@pytest.mark.processes
def test_a_certificate_is_no_proof_of_the_key(ends, tmp_path):
    near, far = ends
    make = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=p2pkv -keyout key -out certificate"
    subprocess.run(make.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "certificate", tmp_path / "key")
    client, into, out = tls.Handshake(SECRET, b""), ssl.MemoryBIO(), ssl.MemoryBIO()
    into.write(client.hello())
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(into, out, server_side=True).do_handshake()
    far.sendall(out.read())
    near.settimeout(10)
    with pytest.raises(PermissionError):
        client.respond(near)


@pytest.mark.parametrize("seed", range(3))
def test_polling_alone_moves_every_byte_across_changes_of_the_key(ends, monkeypatch, seed):
    monkeypatch.setattr(tls, "RECORDS_PER_KEY", 5)
    shake_hands(near := ends[0], far := ends[1])
    chance = random.Random(seed)
    sizes = [0, 1, 2, 100, 16383, 16384, 16385, 70_000, 300_000]
    pieces = [chance.randbytes(chance.choice(sizes)) for _ in range(60)]
    whole, got, was_ahead = b"".join(pieces), bytearray(), False
    unsent = advance(list(map(memoryview, pieces)), 0)
    while len(got) < len(whole):
        ready = select.select([far], [near] if unsent else [], [], 10)
        assert ready[0] or ready[1]
        with suppress(BlockingIOError):
            if ready[1]:
                copies = [bytearray(view) for view in unsent[: chance.randint(1, 9)]]
                unsent = advance(unsent, near.sendmsg(copies))
                was_ahead |= tls.is_ahead(near)
            else:
                buffer = bytearray(chance.choice(sizes[1:]))
                got += buffer[: far.recv_into(buffer)]
    assert (got, unsent, was_ahead) == (whole, [], True)
    assert not readable(far)
    assert not readable(near)
    assert not tls.is_ahead(near)


@pytest.mark.processes
@pytest.mark.parametrize("padding", [[], ["-record_padding", "4096"]], ids=["plain", "padded"])
def test_a_peer_may_pad_its_records_and_update_its_key(padding, monkeypatch):
    """The peer is ``openssl s_client``. It prints what it receives, and ``k`` updates its key."""
    monkeypatch.setattr(tls, "RECORDS_PER_KEY", 3)
    assert not tls.lack()
    key, text = hmac.digest(SECRET, b"T", "sha256"), random.randbytes(30_000).hex().encode()

    def read(into, wanted):
        got, buffer = b"", bytearray(1 << 16)
        while not got.endswith(wanted):
            got += buffer[: (count := into(buffer))]
            assert count
        return got

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        command = ["openssl", "s_client", "-brief", "-psk", key.hex(), "-psk_identity", "p2pkv"]
        command += ["-connect", f"127.0.0.1:{listener.getsockname()[1]}", *padding]
        with (
            subprocess.Popen(command, 0, stdin=PIPE, stdout=PIPE, stderr=PIPE) as peer,
            tls.TlsSocket.of(listener.accept()[0]) as sock,
        ):
            sock.settimeout(60)
            tls.Handshake(SECRET, b"", accepts=True).respond(sock)

            def receive(buffer):
                while True:
                    assert readable(sock, 60)
                    with suppress(BlockingIOError):
                        return stream.receive_some(sock, [buffer])

            for _ in range(3):
                sock.sendall(text)
                assert read(peer.stdout.readinto, text) == text
                peer.stdin.write(text)
                assert read(receive, text) == text
                peer.stdin.write(b"k\n")
                read(peer.stderr.readinto, b"KEYUPDATE\n")
                peer.stdin.write(b"0")
                assert read(receive, b"0") == b"0"


def test_an_altered_record_leaves_none_of_its_bytes_in_the_target(ends):
    shake_hands(near := ends[0], far := ends[1])
    near.send(b"\1" * 5000)
    far.setblocking(True)
    record = bytearray(far.recv(5022, socket.MSG_WAITALL))
    far.setblocking(False)
    record[100] ^= 1
    socket.socket.send(near, record)
    assert readable(far, 10)
    with pytest.raises(OSError, match="altered"):
        far.recv_into(buffer := bytearray(10_000))
    assert not any(buffer)


def test_a_socket_stays_readable_while_decrypted_bytes_wait(ends):
    shake_hands(near := ends[0], far := ends[1])
    near.send(b"abc")
    near.close()
    for byte in b"abc":
        assert readable(far, 10)
        assert (far.recv_into(buffer := bytearray(1)), buffer[0]) == (1, byte)
    assert readable(far, 10)
    assert far.recv_into(buffer) == 0


def test_a_socket_with_a_timeout_waits(ends):
    shake_hands(near := ends[0], far := ends[1])
    far.settimeout(0.01)
    with pytest.raises(TimeoutError):
        far.recv_into(buffer := bytearray(1 << 20))
    near.settimeout(10), far.settimeout(10)
    value, got = random.randbytes(len(buffer)), 0
    with ThreadPoolExecutor(1) as thread:
        thread.submit(near.sendall, value)
        while got < len(buffer):
            got += far.recv_into(memoryview(buffer)[got:])
    assert buffer == value


def test_nothing_is_received_after_an_injected_record(ends):
    shake_hands(near := ends[0], far := ends[1])
    socket.socket.send(near, b"\x17\x03\x03\x00\x20" + bytes(32))
    near.send(b"later")
    for _ in range(2):
        assert readable(far, 10)
        with pytest.raises(OSError, match="altered"):
            far.recv_into(buffer := bytearray(100))
    assert tls.was_altered(far)
    assert not any(buffer)


def test_sending_to_a_closed_peer_is_an_error(ends):
    shake_hands(near := ends[0], far := ends[1])
    far.close()
    near.settimeout(10)
    with pytest.raises(ConnectionError):
        near.sendall(bytes(1 << 22))


def test_the_trailer_detects_any_frames_dropped_from_two_responses():
    answers = [[b"the head of %d" % n * 2, b"%dab" % n, b"%dcd" % n] for n in (1, 2)]
    frames = [frame for a in answers for frame in (*a, trailer(a[0], a[1:]))]
    passed = set()
    for kept in product((False, True), repeat=len(frames)):
        message = []
        for frame in compress(frames, kept):
            message.append(frame)
            if frame in (frames[3], frames[7]):  # Only a trailer says that no frame follows.
                with suppress(ProtocolError):
                    passed.add(tuple(without_trailer(message)))
                message = []
    assert passed == set(map(tuple, answers))


@pytest.mark.processes
def test_the_declarations_fit_the_headers_of_openssl(tmp_path):
    source = tmp_path / "fit.c"
    source.write_text(
        '#include "libssl.h"\n'
        "#define F(result, name, ...) result name(__VA_ARGS__);\n"
        "#include <openssl/err.h>\n#include <openssl/ssl.h>\n"
        "LIBSSL_FUNCTIONS(F)\n"
        '#define C(name, value) _Static_assert(name == value, "a constant differs");\n'
        "LIBSSL_CONSTANTS(C)\n"
    )
    if not Path("/usr/include/openssl/ssl.h").exists():
        pytest.skip("OpenSSL's headers are not installed")
    command = [*_build.compiler(), "-fsyntax-only", "-iquote", _build.HERE, source]
    subprocess.run(command, check=True)


@pytest.mark.parametrize(
    ("text", "meant"), [("true", True), ("on", True), ("False", False), ("accept", "accept")]
)
def test_the_setting_is_read_from_text(text, meant):
    environ = {"P2PKV_ENCRYPT": text, "P2PKV_KEY_FILE": "key"}
    assert [load(k, {}, environ=environ).encrypt for k in (NodeConfig, ClientConfig)] == [meant] * 2


@pytest.mark.parametrize(
    ("kind", "fields", "said"),
    [
        (NodeConfig, {"encrypt": True}, "unless key_file"),
        (NodeConfig, {"encrypt": "maybe"}, r"one of true\|false\|accept"),
        (NodeConfig, {"encrypt": True, "key_file": "k", "ucx": "on"}, "rdma_trusted"),
        (ClientConfig, {"encrypt": True}, "unless key_file"),
        (ClientConfig, {"encrypt": True, "key_file": "k", "path": "ucx"}, "rdma_trusted"),
    ],
)
def test_settings_that_contradict_each_other_are_refused(kind, fields, said):
    with pytest.raises(ConfigError, match=said):
        build(kind, fields | {"etcd": {"endpoints": ["http://127.0.0.1:1"]}})


def test_a_client_that_requires_encryption_uses_rdma_only_on_a_trusted_fabric():
    fields = {"encrypt": True, "key_file": "k", "seeds": ["tcp://127.0.0.1:1"]}
    ways = [build(ClientConfig, fields | {"rdma_trusted": t}).ucx for t in (False, True)]
    assert ways == ["off", "auto"]


@pytest.mark.processes
def test_an_openssl_policy_that_forbids_tls_1_3_is_reported(tmp_path, monkeypatch):
    sections = "[a]", "ssl_conf = b", "[b]", "system_default = c", "[c]", "MaxProtocol = TLSv1.2"
    (tmp_path / "openssl.cnf").write_text("\n".join(["openssl_conf = a", *sections, ""]))
    monkeypatch.setenv("OPENSSL_CONF", str(tmp_path / "openssl.cnf"))
    program = "from p2pkv.transport import tls; print(tls.lack())"
    assert "refuses TLS 1.3" in subprocess.check_output([sys.executable, "-c", program], text=True)
