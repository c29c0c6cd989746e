"""The ranks of a host learn of each other through locks on a directory."""

import pytest

from p2pkv.tensors import host_ranks
from p2pkv.tensors.host_ranks import IDLE_AFTER_S, HostRanks


@pytest.fixture(autouse=True)
def own_host(tmp_path, monkeypatch):
    monkeypatch.setattr(host_ranks, "SHM_DIRECTORY", tmp_path)


def test_all_ranks_know_of_a_step_until_its_engine_is_idle():
    now = 1000.9
    ranks = [HostRanks(lambda: now) for _ in range(3)]
    for stepping in [*ranks, *ranks]:
        assert not any(rank.any_computes() for rank in ranks)
        stepping.note_step()
        now += IDLE_AFTER_S
        assert all(rank.any_computes() for rank in ranks)
        now += 1


def test_ranks_are_counted_until_they_end():
    ranks = [HostRanks() for _ in range(20)]
    for rank in reversed(ranks):
        rank.join()
        rank.note_step()
    assert {rank.count() for rank in ranks} == {20}
    del ranks[5:]
    assert ranks[0].count() == 5


def test_a_rank_without_locks_knows_of_its_own_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(host_ranks, "SHM_DIRECTORY", tmp_path / "missing")
    rank = HostRanks(lambda: 1000)
    assert not rank.any_computes()
    rank.note_step()
    assert (rank.any_computes(), rank.count()) == (True, 1)
