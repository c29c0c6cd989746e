"""Bugs that the oracle must find by the seeds' own draws. The first three were in release 0.12."""

from collections.abc import Callable
from typing import NamedTuple


def _trust_planners(scheduler):
    from p2pkv.adapters.vllm.unwritten_blocks import UnwrittenBlocks

    timed = UnwrittenBlocks.timed
    UnwrittenBlocks.timed = lambda unwritten, saves, running: timed(unwritten, saves, ())


def _keep_hashes(scheduler):
    scheduler.kv_cache_manager.evict_blocks = lambda blocks: None


def _keep_failures(scheduler):
    from p2pkv.adapters.vllm.patches import PatchableCore

    PatchableCore._forget_failures = lambda core, blocks: None


def _pin_no_states(scheduler):
    from p2pkv.adapters.vllm.scheduler.saves.in_flight import InFlightSaves

    def add_after_step(saves, save):
        saves.held_blocks.take(save.job, [], whole=False)
        saves._later.append(save)

    InFlightSaves.add_after_step = add_after_step


def _order_no_loads(scheduler):
    scheduler.defer_block_free = False
    scheduler.connector._must_order_loads = lambda: False


class Bug(NamedTuple):
    plant: Callable
    """Runs in an engine's process, and gets vLLM's scheduler."""
    needs: set[str]
    """It can show only in seeds with these choices."""
    violation: str
    """The oracle's report has these words."""


BUGS = {
    "early_recalls": Bug(
        _trust_planners,
        {"layers=full", "connector=alone"},
        "for a recall may read blocks that are not right",
    ),
    "unwritten_hashes": Bug(
        _keep_hashes, {"policy=priority", "scheduling=sync", "crowd=batch"}, "that no step writes"
    ),
    "stale_failures": Bug(
        _keep_failures,
        {"layers=full", "scheduling=async", "resets=after_failures", "crowd=answers"},
        "vLLM rewinds a running request",
    ),
    "unpinned_states": Bug(_pin_no_states, {"layers=recurrent"}, "state"),
    "unordered_loads": Bug(
        _order_no_loads, {"scheduling=async", "connector=alone"}, "a load may overtake"
    ),
}
