"""What etcd's refusals mean, and what is said of an outage."""

from __future__ import annotations

import logging

import pytest

from p2pkv.clock import SECOND_NS
from p2pkv.cluster.etcd.diagnosis import EtcdDiagnosis, EtcdFailureCause, explain, refusal
from p2pkv.cluster.etcd.outage_log import Outage

LEARNER = "etcdserver: rpc not supported for learner"
DOWN = EtcdDiagnosis("refused")
NO_SPACE = explain("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded")


@pytest.mark.parametrize(
    ("code", "details", "against", "remedy"),
    [
        ("FAILED_PRECONDITION", LEARNER, EtcdFailureCause.ENDPOINT, "etcd.endpoints"),
        ("UNAVAILABLE", LEARNER, EtcdFailureCause.ENDPOINT, "etcd.endpoints"),
        ("UNIMPLEMENTED", "unknown service", EtcdFailureCause.ENDPOINT, "is it etcd?"),
        ("INVALID_ARGUMENT", "etcdserver: user name is empty", EtcdFailureCause.USER, "etcd.user"),
        ("PERMISSION_DENIED", "etcdserver: permission denied", EtcdFailureCause.USER, "/p2pkv/"),
        (
            "RESOURCE_EXHAUSTED",
            "etcdserver: too many requests",
            EtcdFailureCause.LOAD,
            "overloaded",
        ),
        ("DATA_LOSS", "etcdserver: corrupt cluster", EtcdFailureCause.CLUSTER, "alarm list"),
        ("INVALID_ARGUMENT", "etcdserver: duplicate key given", EtcdFailureCause.REQUEST, ""),
        ("UNKNOWN", "what is this", EtcdFailureCause.NOTHING, ""),
        (
            "UNAVAILABLE",
            "last error: (TSI_DATA_CORRUPTED)",
            EtcdFailureCause.ADDRESS,
            "etcd.cert_file",
        ),
    ],
)
def test_an_etcd_error_is_mapped_to_its_cause_and_remedy(
    code: str, details: str, against: EtcdFailureCause, remedy: str
) -> None:
    trouble = explain(code, details)
    assert trouble.against is against
    assert remedy in trouble.remedy
    assert details.rpartition("last error: ")[2] in str(trouble)


def test_a_refusal_is_final_only_when_no_other_endpoint_may_serve() -> None:
    learner = explain("UNAVAILABLE", LEARNER)
    denied = explain("PERMISSION_DENIED", "etcdserver: permission denied")
    assert refusal({0: denied}, 2) is None
    assert refusal({0: DOWN, 1: denied}, 2) == 1
    assert refusal({0: learner, 1: DOWN}, 2) is None
    assert refusal({1: learner, 0: learner}, 2) == 0
    assert refusal({0: NO_SPACE}, 1) == 0
    assert refusal({0: DOWN}, 1) is None


class Told:
    """An outage on a clock of its own, and the lines that it logs."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level(logging.WARNING, "p2pkv.etcd")
        self._log = caplog
        self._now = 7 * SECOND_NS
        self.outage = Outage(lambda: self._now)
        self.outage.silent = False

    def wait(self, seconds: float) -> None:
        self._now += round(seconds * SECOND_NS)

    @property
    def lines(self) -> list[str]:
        lines = [record.getMessage() for record in self._log.records]
        self._log.clear()
        return lines


@pytest.fixture
def told(caplog: pytest.LogCaptureFixture) -> Told:
    return Told(caplog)


def test_a_persistent_refusal_is_logged_once_and_again_after_minutes(told: Told) -> None:
    for _ in range(100):
        told.outage.failed("put", "no space", True)
        told.outage.failed("grant", "no space", True)
        told.wait(1)
    assert [line.endswith(": no space") for line in told.lines] == [True]
    for _ in range(250):
        told.outage.failed("put", "no space", True)
        told.wait(1)
    assert len(told.lines) == 1


def test_a_new_failure_reason_is_logged_unless_only_its_numbers_differ(told: Told) -> None:
    told.outage.failed("put", "no space at 17", True)
    told.wait(20)
    told.outage.failed("put", "no space at 18", True)
    assert len(told.lines) == 1
    told.outage.failed("put", "denied", True)
    assert [line.endswith(": denied") for line in told.lines] == [True]
    told.outage.failed("put", "something else", True)
    assert told.lines == []  # so soon after the line before
    told.wait(10)
    told.outage.failed("put", "something else", True)
    assert len(told.lines) == 1


def test_unreachability_is_logged_only_if_it_persists(told: Told) -> None:
    assert told.outage.failed("put", "refused", False) == 0
    told.wait(1)
    assert told.outage.failed("put", "refused", False) == 1
    told.outage.answered("put")
    told.wait(5)
    assert told.outage.failed("put", "refused", False) == 0
    assert told.lines == []
    told.wait(2)
    told.outage.failed("put", "refused", False)
    assert len(told.lines) == 1


def test_recovery_is_logged_when_every_kind_of_call_succeeds_again(told: Told) -> None:
    for _ in range(20):
        told.outage.answered("read")
        told.outage.failed("put", "no space", True)
        told.wait(1)
    assert len(told.lines) == 1
    told.outage.answered("put")
    told.wait(3)
    told.outage.answered("read")
    assert told.lines == ["etcd is available again after 23 s"]
    told.outage.answered("read")
    told.wait(10)
    told.outage.failed("put", "no space", True)
    assert len(told.lines) == 1


def test_a_failed_call_that_is_not_retried_does_not_prolong_an_outage(told: Told) -> None:
    told.outage.failed("grant", "no space", True)
    told.wait(31)
    told.outage.answered("read")
    assert len(told.lines) == 2
    assert told.outage.failed("grant", "no space", True) == 0


def test_a_failed_tls_handshake_suggests_plain_http() -> None:
    said = "failed to connect to all addresses; last error: Handshake read failed (Socket closed)"
    assert "write http://" in explain("UNAVAILABLE", said).remedy
