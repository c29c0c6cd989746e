"""What a forced reset does to the outputs that vLLM's scheduler has yet to read."""

from collections import deque
from concurrent.futures import Future
from types import SimpleNamespace
from unittest import mock

from p2pkv.adapters.vllm.patches import PatchableCore


def test_a_reset_forgets_the_failures_of_its_own_loads_and_of_no_others():
    report, future = SimpleNamespace(invalid_block_ids={3, 4, 9}), Future()
    core = mock.Mock(batch_queue=deque([(future, "step", None)]))
    core.scheduler.kv_cache_manager.get_block_ids.return_value = ([2, 3, 4],)
    PatchableCore(core).undo_loads([mock.Mock()])  # It must not wait for the future.
    future.set_result(SimpleNamespace(kv_connector_output=report))
    queued, step, _ = core.batch_queue.pop()
    assert (queued.result().kv_connector_output.invalid_block_ids, step) == ({9}, "step")
