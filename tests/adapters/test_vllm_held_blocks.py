"""The holds of saves are told apart from those of requests."""

from vllmside import Pool

from p2pkv.adapters.vllm.scheduler.held_blocks import HeldBlocks


def test_a_save_in_flight_does_not_make_a_requests_blocks_shared():
    pool, table = Pool(4), [0, 1, 2, 3]
    held = HeldBlocks(pool, workers=1, fraction=1)
    pool.touch(pool.blocks)
    held.take(1, table)
    assert held.used_by_others(table) == 0
    pool.touch(pool.blocks[:2])
    assert held.used_by_others(table) == 2
