"""A worker's buffers fit into the memory of the GPU that was set aside for them."""

from itertools import product

import pytest

from p2pkv.adapters.worker.buffer_plan import plan_buffers
from p2pkv.config import CacheConfig

MIB = 1 << 20


def plan(block_bytes, *, writes=True, on_gpu=True, **config):
    return plan_buffers(CacheConfig(**config), 512 * MIB, block_bytes, writes=writes, on_gpu=on_gpu)


def test_buffers_fit_with_their_indexes_and_torchs_rounding():
    sizes = [4096, *range(MIB, 512 * MIB, MIB - 1), 512 * MIB]
    for size, threads, writes in product(sizes, (1, 2, 32), (False, True)):
        loads, saves, rows = plan(size, writes=writes, threads=threads)
        assert min(loads, rows) >= 1
        assert bool(saves) == (writes and loads + saves > 1)
        assert (loads + saves) * -(-(rows * size + MIB) // (2 * MIB)) * 2 <= 528


@pytest.mark.parametrize(
    ("mib", "planned"),
    [(1, (5, 3, 64)), (64, (5, 3, 1)), (94, (4, 1, 1)), (256, (1, 1, 1)), (512, (1, 0, 1))],
)
def test_only_long_blocks_get_fewer_buffers(mib, planned):
    assert plan(mib * MIB) == planned


def test_a_block_that_does_not_fit_gets_one_buffer_on_a_gpu():
    assert plan(600 * MIB, on_gpu=False) == (5, 3, 1)
    assert plan(600 * MIB) == (1, 0, 1)
