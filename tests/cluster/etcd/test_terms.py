"""Which etcd counts after a take-over, and who may say so."""

import itertools
import os
import shutil
import subprocess
import time

import msgspec
import pytest

from p2pkv.cluster.etcd.term_files import TERM_FILE, TermFiles, can_move, term_of
from p2pkv.cluster.etcd.terms import FORMER_PEERS_MAX, Peers, Term, TermStep, is_majority, step_for
from p2pkv.commands.hosts import certificates
from p2pkv.config import EtcdConfig

FIRST = Term()
LOSER = FIRST.taken_over("aaaa", "https://127.0.0.2:1", {"b": "", "c": ""})
WINNER = FIRST.taken_over("acaa", "https://127.0.0.3:1", {"c": "", "d": ""})
NEXT = WINNER.taken_over("0000", "https://127.0.0.4:1", {"d": ""})


def test_the_same_term_wins_in_any_order_of_arrival():
    for heard in itertools.permutations([FIRST.moved("x").moved("y"), LOSER.moved("z"), WINNER]):
        own = FIRST
        for term in heard:
            if step_for("c", own, term) is not TermStep.STAY:
                own = term
        assert own == WINNER


def test_take_over_participants_follow_the_new_etcd_and_other_nodes_rejoin():
    assert step_for("c", LOSER, WINNER) is TermStep.FOLLOW
    assert step_for("b", LOSER, WINNER) is TermStep.REJOIN
    assert step_for("b", LOSER, WINNER.moved("x")) is TermStep.REJOIN
    assert step_for("b", WINNER, WINNER.moved("x")) is TermStep.FOLLOW


def test_clients_of_a_term_that_has_lost_see_higher_revisions():
    assert FIRST.moved("x").first_revision == 0
    for lower, higher in itertools.pairwise([FIRST, LOSER, WINNER, NEXT]):
        assert higher.first_revision - lower.first_revision > 10**7
    assert Term(number=10**6, mark="ffff").first_revision < (1 << 42) - 10**10


def test_half_of_the_nodes_is_no_majority():
    assert not is_majority({"a"}, {"a", "b"})
    assert not is_majority({"new"}, {"a"})
    assert is_majority({"a", "b"}, {"a", "b", "c"})


def test_a_vanished_peer_is_remembered_and_a_drained_one_is_not():
    peers = Peers().updated({"a": "1", "lost": "2", "drained": "3"}, {"a"}, {"drained"})
    peers = peers.updated({"a": "1"}, {"a"}, set())
    assert peers.endpoints == {"a": "1", "lost": "2"}
    for number in range(100):
        peers = peers.updated({f"n{number}": "4"}, {"a"}, set())
    assert len(peers.endpoints) == FORMER_PEERS_MAX + 2
    assert {"a", "n98", "n99"} <= peers.endpoints.keys()


@pytest.fixture
def etcd(tmp_path):
    if not shutil.which("openssl"):
        pytest.skip("openssl is needed")
    key, authority, certificate = (tmp_path / name for name in ("key", "ca.crt", "crt"))
    key.write_text(certificates.new_private_key())
    authority.write_text(certificates.new_authority(key))
    certificate.write_text(certificates.new_certificate(key, "::1", authority, key))
    files = {"ca_file": str(authority), "cert_file": str(certificate), "key_file": str(key)}
    return EtcdConfig(endpoints=("https://127.0.0.1:1",), **files)


@pytest.mark.processes
def test_a_clock_that_is_behind_accepts_the_certificates(etcd):
    earlier = ["-attime", str(int(time.time()) - 23 * 3600), "-CAfile", etcd.ca_file]
    subprocess.run(["openssl", "verify", *earlier, etcd.cert_file], check=True)


@pytest.mark.processes
def test_the_stored_term_never_decreases(etcd):
    for term in (WINNER, LOSER):
        TermFiles(etcd).note_term(term)
    assert term_of(etcd) == WINNER


@pytest.mark.processes
def test_a_forged_term_file_is_ignored(etcd, tmp_path):
    files, note = TermFiles(etcd), tmp_path / TERM_FILE
    for forged in (files.signed(WINNER).replace(b"0.3:", b"0.9:"), msgspec.json.encode(NEXT)):
        note.write_bytes(forged)
        assert term_of(etcd) == FIRST
    note.unlink()
    os.mkfifo(note)
    assert term_of(etcd) == FIRST


@pytest.mark.processes
def test_the_operators_etcd_has_no_terms(etcd, tmp_path, monkeypatch):
    TermFiles(etcd).note_term(WINNER)
    monkeypatch.setattr(certificates, "AUTHORITY_NAME", "the company")
    (tmp_path / "ca.crt").write_text(certificates.new_authority(tmp_path / "key"))
    assert (can_move(etcd), term_of(etcd)) == (False, FIRST)
