"""The simulated peers of ``benchmarks/scale.py``, which depend on a node's private parts."""

import json
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pkv.errors import P2PKVError

sys.path.append(str(Path(__file__).parents[2] / "benchmarks"))
import scale
from lib.scaling import fleets


def test_a_simulated_peer_serves_and_counts_its_own_keys_unless_it_is_paused(monkeypatch):
    monkeypatch.setitem(fleets.SETTINGS, "bucket_count", 64)
    with ExitStack() as at_end:
        fleet = fleets.SimulatedFleet(3, at_end)
        kv = at_end.enter_context(fleet.cluster.client(path="tcp", timeout=60))
        _, slow, healthy = fleet.names
        keys = {name: fleet.cluster.key_of(name) for name in (slow, healthy)}
        for key in keys.values():
            kv.put(key, b"value")
        before = fleet.reads()
        with fleet.paused(slow):
            assert kv.get(keys[healthy]) == b"value"
            assert fleet.reads() - before == {healthy: 1}
            with pytest.raises(P2PKVError):
                kv.get(keys[slow], timeout=0.2)
        assert kv.get(keys[slow]) == b"value"


def test_only_a_difference_beyond_its_tolerance_is_a_disagreement():
    real = {"hosts": 32, "method": "real", "asked_remote": 12, "join_etcd_bytes": 1000}
    simulated = {"hosts": 32, "method": "simulated", "asked_remote": 13, "join_etcd_bytes": 500}
    assert scale.disagreements(real, simulated) == [
        "join_etcd_bytes at 32 hosts: 1000 real, 500 simulated"
    ]


@pytest.mark.long
@pytest.mark.timed
def test_real_and_simulated_peers_give_matching_results_in_a_small_fleet(capsys, monkeypatch):
    # On a busy machine, real peers would report a slow newcomer in etcd. Simulated ones never do.
    monkeypatch.setitem(fleets.SETTINGS, "slow_s", fleets.HOUR_S)
    quick = ["--prompts=1", "--slow-nodes=1", "--seconds=9"]
    scale.main(["--json", "--real=4", "--simulated=4", *quick])
    result = json.loads(capsys.readouterr().out)
    (real,), (simulated,) = result["rows"], result["simulated"]
    assert simulated["join_etcd_bytes"] == pytest.approx(real["join_etcd_bytes"], rel=0.2)
    for row in real, simulated:
        assert (row["found_local"], row["found_remote"], row["fences"]) == (1, 1, 0)
