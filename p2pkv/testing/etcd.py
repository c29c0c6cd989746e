"""Test helpers for a real etcd: servers, TLS certificates, users and snapshot restores."""

from __future__ import annotations

import ipaddress
import os
import shutil
import subprocess
from pathlib import Path

from p2pkv.errors import ConfigError
from p2pkv.etcd_server import (
    ENVIRONMENT,
    VERSIONS_THAT_CORRUPT,
    EtcdCluster,
    TlsFiles,
    find_etcd,
    version_in,
)


def make_certificates(directory: Path, host: str = "127.0.0.1") -> TlsFiles:
    """Creates a CA, and one certificate for ``host`` and its clients, valid for a day.

    Uses the ``openssl`` program. Raises ConfigError where that is missing or fails.
    """
    if shutil.which("openssl") is None:
        raise ConfigError("openssl is not on PATH: it is needed to make certificates")
    files = TlsFiles(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")
    ca_key, request, extensions = (directory / n for n in ("ca.key", "cert.csr", "cert.ext"))
    kind = "IP" if _is_address(host) else "DNS"
    extensions.write_text(f"subjectAltName={kind}:{host}\nextendedKeyUsage=serverAuth,clientAuth\n")
    new_key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    authority = ["-keyout", str(ca_key), "-out", str(files.ca), "-subj", "/CN=p2pkv test authority"]
    authority += ["-addext", "keyUsage=critical,keyCertSign"]  # Python 3.13 and later demand it.
    _openssl("req", "-x509", *new_key, *authority, "-days", "1")
    _openssl("req", *new_key, "-keyout", files.key, "-out", request, "-subj", "/CN=p2pkv")
    signer = ["-CA", str(files.ca), "-CAkey", str(ca_key), "-CAcreateserial", "-days", "1"]
    _openssl("x509", "-req", "-in", request, *signer, "-out", files.cert, "-extfile", extensions)
    return files


def enable_auth(cluster: EtcdCluster, user: str, password: str, prefix: str) -> None:
    """Enables authentication, and lets ``user`` read and write only below ``prefix``.

    The user root, needed by etcd, gets the same password. Needs ``etcdctl`` in the same directory
    as the server.
    """
    cluster.ctl("user", "add", f"root:{password}")
    cluster.ctl("user", "grant-role", "root", "root")
    cluster.ctl("role", "add", user)
    cluster.ctl("role", "grant-permission", user, "readwrite", prefix, "--prefix=true")
    cluster.ctl("user", "add", f"{user}:{password}")
    cluster.ctl("user", "grant-role", user, user)
    cluster.ctl("auth", "enable")


def empty(cluster: EtcdCluster) -> None:
    """Restarts all members without their data."""
    _replace_data(cluster, None)


def restore(cluster: EtcdCluster, backup: Path) -> None:
    """Restarts all members from a snapshot (``ctl("snapshot", "save", ...)``), as operators do."""
    _replace_data(cluster, backup)


def _replace_data(cluster: EtcdCluster, backup: Path | None) -> None:
    # Prefer etcdutl, because etcdctl cannot restore snapshots in etcd 3.6 and later. Fall back to
    # etcdctl, because etcd 3.4 has no etcdutl.
    tool = shutil.which(cluster.binary.with_name("etcdutl")) or cluster.binary.with_name("etcdctl")
    for member in cluster.members:
        member.kill()
    for member in cluster.members:
        shutil.rmtree(member.data)
        if backup is not None:
            _run(
                tool,
                "snapshot",
                "restore",
                backup,
                f"--data-dir={member.data}",
                f"--name={member.name}",
                f"--initial-advertise-peer-urls={member.peer_url}",
                f"--initial-cluster={cluster.initial}",
                f"--initial-cluster-token={cluster.token}",
            )
    for member in cluster.members:
        cluster.respawn(member)
    cluster.wait(cluster.members, 30.0)


def is_installed() -> bool:
    """Returns True if there is an etcd server. Raises ConfigError if ``$P2PKV_ETCD`` is wrong."""
    try:
        find_etcd()
    except ConfigError:
        if os.environ.get(ENVIRONMENT):
            raise
        return False
    return True


def survives_kills() -> bool:
    """Returns True if there is an etcd, and it keeps its data when it is killed under load.

    etcd 3.5.0 to 3.5.2 may not (etcd issue 13766).
    """
    if not is_installed():
        return False
    command = [str(find_etcd()), "--version"]
    text = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True).stdout
    return version_in(text) not in VERSIONS_THAT_CORRUPT


def _openssl(*arguments: str | Path) -> None:
    _run("openssl", *arguments)


def _run(*arguments: str | Path) -> None:
    command = list(map(str, arguments))
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    if done.returncode:
        raise ConfigError(f"{' '.join(command)}: {done.stderr.strip()}")


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
