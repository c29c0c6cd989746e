"""The example with Ray loses no value. ``scripts/test --all workers`` installs Ray for it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from clusters import Cluster

from p2pkv.testing import isolation

EXAMPLE = Path(__file__).parents[2] / "examples" / "ray_actors.py"


@pytest.mark.isolated
@pytest.mark.processes
def test_a_ray_job_with_embedded_nodes_ends_without_losing_a_value():
    assert isolation.inside()
    # Telemetry is off, and the network namespace has no route to any other host.
    environment = os.environ | {"RAY_USAGE_STATS_ENABLED": "0", "RAY_TMPDIR": "/dev/shm"}
    paths = os.environ["P2PKV_TEST_RAY"], str(EXAMPLE.parents[1])
    environment |= {"PYTHONPATH": os.pathsep.join(paths), "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
    older = {f"older {n}": b"%d" % n for n in range(300)}
    with Cluster(1, name="default", memory_limit_bytes=256 << 20) as cluster:
        with cluster.client() as kv:
            kv.batch_put(older)
        command = [sys.executable, EXAMPLE, "--etcd-endpoints", *cluster.etcd.endpoints]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stderr
        assert "[4950.0, 4950.0]" in done.stdout
        assert "200 of 200 tensors" in done.stdout
        assert cluster.view().boots.keys() == {"n0", "worker-0", "worker-1"}
        assert cluster.wait_settled().nodes.keys() == {"n0"}
        with cluster.client() as kv:
            assert kv.batch_get(list(older)) == list(older.values())
