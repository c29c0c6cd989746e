"""Creates the TLS certificates for the cluster's etcd by running openssl.

etcd and all nodes share one certificate, just as they share the cluster key. A renewal keeps the
certificate authority (CA), which is valid for longer than the certificate. The old and the renewed
certificate are therefore both accepted, and hosts can switch in any order.

The join ticket gives each host the CA's private key, so that the host can issue a certificate for
its own address when it takes over etcd. That key grants no more access than the shared
certificate's key does, and ``p2pkv init --revoke`` replaces both keys.
"""

from __future__ import annotations

import secrets
import ssl
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

from p2pkv.cluster.etcd.term_files import AUTHORITY_NAME, CERTIFIED_ADDRESS
from p2pkv.commands.hosts.programs import run

AUTHORITY_DAYS = 36500
"""The CA certificate's validity. It is 100 years, because the CA is never renewed."""
CERTIFICATE_DAYS = 3650
"""The validity of the certificate that etcd and the nodes share. ``init --renew`` reissues it."""
BACKDATED = timedelta(days=1)
"""The CA certificate is backdated by this much, so that hosts with slow clocks accept it."""

# A file of our own keeps the result independent of the host's openssl.cnf.
_CONFIGURATION = """\
[req]
distinguished_name = name
[name]
[ca]
default_ca = issuer
[issuer]
database = "{folder}/issued"
serial = "{folder}/serial"
new_certs_dir = "{folder}"
default_md = sha256
policy = policy
[policy]
commonName = supplied
[authority]
basicConstraints = critical, CA:TRUE
keyUsage = critical, keyCertSign
subjectKeyIdentifier = hash
[shared]
keyUsage = critical, digitalSignature
extendedKeyUsage = serverAuth, clientAuth
authorityKeyIdentifier = keyid
subjectAltName = IP:{address}, IP:{certified}
"""


def new_private_key() -> str:
    return run("openssl", "genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")


def new_authority(key: Path) -> str:
    """Returns a self-signed CA certificate for this private key."""
    options = ["-selfsign", "-keyfile", str(key), "-extensions", "authority"]
    start = datetime.now(UTC) - BACKDATED
    return _issue(key, AUTHORITY_NAME, CERTIFIED_ADDRESS, start, AUTHORITY_DAYS, options)


def new_certificate(key: Path, address: str, authority: Path, authority_key: Path) -> str:
    """Returns a certificate for the etcd at ``address`` and for its clients."""
    options = ["-cert", str(authority), "-keyfile", str(authority_key), "-extensions", "shared"]
    # Use the CA's start date, so that other hosts accept the certificate even if this host's clock
    # is ahead.
    date = run("openssl", "x509", "-noout", "-startdate", "-in", authority).partition("=")[2]
    start = datetime.fromtimestamp(ssl.cert_time_to_seconds(date.strip()), UTC)
    return _issue(key, "p2pkv", address, start, CERTIFICATE_DAYS, options)


def _issue(
    key: Path, name: str, address: str, start: datetime, days: int, options: list[str]
) -> str:
    """Issues a certificate that is valid from ``start``, and returns it as PEM.

    It uses ``openssl ca``, the only subcommand that accepts a start date before OpenSSL 3.4.
    """
    with tempfile.TemporaryDirectory() as folder:
        text = _CONFIGURATION.format(folder=folder, address=address, certified=CERTIFIED_ADDRESS)
        Path(folder, "openssl.cnf").write_text(text)
        Path(folder, "issued").touch()
        Path(folder, "serial").write_text(f"01{secrets.token_hex(15)}\n")
        ours, request = ["-config", f"{folder}/openssl.cnf"], f"{folder}/request"
        run("openssl", "req", "-new", *ours, "-key", key, "-subj", f"/CN={name}", "-out", request)
        dates = ["-startdate", start.strftime("%Y%m%d%H%M%SZ"), "-days", str(days)]
        return run("openssl", "ca", "-batch", "-notext", *ours, "-in", request, *dates, *options)
