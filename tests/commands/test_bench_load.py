"""The load that `p2pkv bench` generates."""

from p2pkv.commands.bench_load import _Data, _Job, _measure, _row
from p2pkv.errors import Unreachable


def test_each_key_of_a_batch_of_large_values_has_a_buffer():
    job = _Job("batch_get_into", size_bytes=1 << 20, batch=65, seconds=1, keys=130)
    assert len(_Data(job, 0).buffers) >= job.batch


class UnreachableClient:
    def get(self, key):
        raise Unreachable("the node is down")


def test_failed_calls_count_as_errors_and_not_as_throughput():
    job = _Job("get", size_bytes=16, batch=1, seconds=1, keys=4)
    failed = _measure(UnreachableClient(), job, _Data(job, 0))
    row = _row(job, 2, "tcp", [failed, ([1_000_000] * 3, 0)])
    assert (row.errors, row.ops_per_s, row.p50_us) == (100, 1000, 1000)
