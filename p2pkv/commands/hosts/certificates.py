"""Makes the certificates of the first host's etcd with the program openssl.

etcd and all nodes share one certificate, as they share the cluster's key. The authority that signs
it stays on the first host and outlives it, so that hosts can take a renewed one at any time.
"""

from __future__ import annotations

import secrets
import tempfile
from pathlib import Path

from p2pkv.commands.hosts.programs import run

AUTHORITY_DAYS = 36500
"""The authority is never renewed."""
CERTIFICATE_DAYS = 3650
"""The certificate has to be renewed within this time."""

# A file of our own keeps the result independent of the host's openssl.cnf.
_CONFIGURATION = """\
[req]
distinguished_name = name
[name]
[authority]
basicConstraints = critical, CA:TRUE
keyUsage = critical, keyCertSign
subjectKeyIdentifier = hash
[shared]
keyUsage = critical, digitalSignature
extendedKeyUsage = serverAuth, clientAuth
authorityKeyIdentifier = keyid
subjectAltName = IP:{address}, IP:127.0.0.1
"""


def new_private_key() -> str:
    return run("openssl", "genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")


def new_authority(key: Path) -> str:
    """Returns the certificate of an authority with this private key."""
    with tempfile.TemporaryDirectory() as folder:
        options = ["-config", _configuration(folder, "127.0.0.1"), "-extensions", "authority"]
        options += ["-subj", "/CN=p2pkv authority", "-days", str(AUTHORITY_DAYS)]
        return run("openssl", "req", "-new", "-x509", "-key", key, *options)


def new_certificate(key: Path, address: str, authority: Path, authority_key: Path) -> str:
    """Returns a certificate for the etcd at ``address`` and for its clients."""
    with tempfile.TemporaryDirectory() as folder:
        configuration, request = _configuration(folder, address), f"{folder}/request"
        options = ["-config", configuration, "-subj", "/CN=p2pkv", "-out", request]
        run("openssl", "req", "-new", "-key", key, *options)
        options = ["-in", request, "-extfile", configuration, "-extensions", "shared"]
        options += ["-days", str(CERTIFICATE_DAYS), "-set_serial", str(secrets.randbits(127))]
        return run("openssl", "x509", "-req", "-CA", authority, "-CAkey", authority_key, *options)


def _configuration(folder: str, address: str) -> str:
    path = Path(folder, "openssl.cnf")
    path.write_text(_CONFIGURATION.format(address=address))
    return str(path)
