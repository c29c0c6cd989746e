"""Diagnoses etcd errors: their meaning, their cause, and how to fix them. Does no I/O."""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from typing import NamedTuple


class EtcdFailureCause(enum.Enum):
    """The cause of a failure, which has to change before a retry can succeed."""

    NOTHING = "time alone: nobody answered, or there is no leader at the moment"
    ADDRESS = "what listens at the address: nothing, or nothing that speaks with us"
    LOAD = "less load: it answers, and asks us to slow down"
    ENDPOINT = "the endpoint: another one may serve us"
    USER = "who we are"
    REQUEST = "what is asked for"
    CLUSTER = "etcd itself: an alarm is raised"


class EtcdDiagnosis(NamedTuple):
    """Why an attempt failed: the error's text, its cause, and the remedy."""

    said: str
    against: EtcdFailureCause = EtcdFailureCause.NOTHING
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.said} ({self.remedy})" if self.remedy else self.said


_CERTIFICATES = (
    "renew the certificates, or correct etcd.ca_file, etcd.cert_file and etcd.key_file; the files "
    "are reloaded automatically"
)
_START_AGAIN = "set etcd.user and etcd.password and restart, or change the user in etcd"
_NO_ETCD = "is it etcd? Correct etcd.endpoints"
_CODE_AND_ADDRESS = re.compile(r"^[A-Z_]+: ipv[46]:\S+: ")
_CLOSED_AT_ONCE = re.compile(r"failed to connect.*(socket closed|reset by peer)", re.IGNORECASE)
_PLAIN = "write http:// in etcd.endpoints"
_NO_NAME = "correct the host's name in etcd.endpoints"
_KNOWN = (
    ("user name is empty", EtcdFailureCause.USER, f"etcd requires a user: {_START_AGAIN}"),
    ("authentication failed", EtcdFailureCause.USER, _START_AGAIN),
    ("permission denied", EtcdFailureCause.USER, "grant its role readwrite on the prefix /p2pkv/"),
    (
        "space exceeded",
        EtcdFailureCause.CLUSTER,
        "compact and defragment etcd, then `etcdctl alarm disarm`",
    ),
    (
        "corrupt cluster",
        EtcdFailureCause.CLUSTER,
        "see `etcdctl alarm list`, and replace that member",
    ),
    (
        "for learner",
        EtcdFailureCause.ENDPOINT,
        "promote this member, or remove it from etcd.endpoints",
    ),
    ("too many requests", EtcdFailureCause.LOAD, "etcd is overloaded"),
    ("too many operations", EtcdFailureCause.REQUEST, "start etcd with --max-txn-ops=128 or more"),
    (
        "request is too large",
        EtcdFailureCause.REQUEST,
        "start etcd with --max-request-bytes=1572864",
    ),
    ("wrong_version_number", EtcdFailureCause.ADDRESS, f"it does not use TLS: {_PLAIN}"),
    ("handshake read failed", EtcdFailureCause.ADDRESS, f"if it does not use TLS, {_PLAIN}"),
    ("(tsi_", EtcdFailureCause.ADDRESS, _CERTIFICATES),
    ("parsing http/2", EtcdFailureCause.ADDRESS, _NO_ETCD),
    ("http1.x server", EtcdFailureCause.ADDRESS, _NO_ETCD),
    (
        "connection refused",
        EtcdFailureCause.ADDRESS,
        "start etcd or `p2pkv up`, or correct etcd.endpoints",
    ),
    (
        "network is unreachable",
        EtcdFailureCause.ADDRESS,
        "correct etcd.endpoints, or this host's routes",
    ),
    ("errors resolving", EtcdFailureCause.ADDRESS, _NO_NAME),
    ("dns resolution failed", EtcdFailureCause.ADDRESS, _NO_NAME),
)
"""Each entry is a part of an error's text, its cause, and the remedy. Errors are matched by text
because their codes differ between versions of etcd."""
_CODES = {
    "INVALID_ARGUMENT": EtcdFailureCause.REQUEST,
    "OUT_OF_RANGE": EtcdFailureCause.REQUEST,
    "PERMISSION_DENIED": EtcdFailureCause.USER,
    "UNAUTHENTICATED": EtcdFailureCause.USER,
    "FAILED_PRECONDITION": EtcdFailureCause.ENDPOINT,
    "UNIMPLEMENTED": EtcdFailureCause.ENDPOINT,
    "DATA_LOSS": EtcdFailureCause.CLUSTER,
    "RESOURCE_EXHAUSTED": EtcdFailureCause.LOAD,
}
"""The cause, by status code, for errors whose text is not in ``_KNOWN``."""


def explain(code: str, details: str) -> EtcdDiagnosis:
    """Returns the meaning of a gRPC status."""
    message = _CODE_AND_ADDRESS.sub("", details.rpartition("last error: ")[2]) or code
    text = message.lower()
    for words, cause, remedy in _KNOWN:
        if words in text:
            return EtcdDiagnosis(message, cause, remedy)
    if _CLOSED_AT_ONCE.search(details):
        return EtcdDiagnosis(
            message, EtcdFailureCause.ADDRESS, f"does it require https://, or {_NO_ETCD}"
        )
    remedy = _NO_ETCD if code == "UNIMPLEMENTED" else ""
    return EtcdDiagnosis(f"{code} {message}", _CODES.get(code, EtcdFailureCause.NOTHING), remedy)


def is_absent(tried: Mapping[int, EtcdDiagnosis], endpoints: int) -> bool:
    """Returns true if every endpoint was tried, and no usable etcd listens at any of them."""
    return len(tried) == endpoints and all(
        t.against is EtcdFailureCause.ADDRESS for t in tried.values()
    )


def refusal(tried: Mapping[int, EtcdDiagnosis], endpoints: int) -> int | None:
    """Returns the index of an endpoint whose rejection is final.

    Returns None until every endpoint has been tried, or if more attempts may help.
    """
    if len(tried) < endpoints:
        return None
    for cause in (EtcdFailureCause.USER, EtcdFailureCause.REQUEST, EtcdFailureCause.CLUSTER):
        for index, diagnosis in tried.items():
            if diagnosis.against is cause:
                return index
    misplaced = all(diagnosis.against is EtcdFailureCause.ENDPOINT for diagnosis in tried.values())
    return min(tried) if misplaced else None
