"""Runs many simulations (*schedules*) in parallel, on all CPUs."""

from __future__ import annotations

import gc
import logging
import os
from collections.abc import Iterator, Sequence
from multiprocessing import get_context
from multiprocessing.pool import Pool
from operator import attrgetter
from typing import NamedTuple
from unittest.mock import patch

from p2pkv._native import _build
from p2pkv.types import Member
from simulators.replication.bad_links import BadLinks
from simulators.replication.departures import UsualFaults
from simulators.replication.disks import Disks
from simulators.replication.handovers import Handovers
from simulators.replication.kept_memory import KeptMemory
from simulators.replication.large_clusters import LargeClusters
from simulators.replication.mutants import SWITCHES, planted
from simulators.replication.outages import Outages
from simulators.replication.power_cuts import PowerCuts
from simulators.replication.races import Races
from simulators.replication.rolling_restarts import RollingRestarts
from simulators.replication.simulation import Lossless, ScheduleVerdict, Simulation
from simulators.replication.take_overs import TakeOvers

KINDS = {
    "long": UsualFaults,
    "lossless": Lossless,
    "links": BadLinks,
    "disks": Disks,
    "races": Races,
    "handovers": Handovers,
    "outages": Outages,
    "kept": KeptMemory,
    "rolling": RollingRestarts,
    "takeovers": TakeOvers,
    "powercuts": PowerCuts,
    "large": LargeClusters,
}


class Order(NamedTuple):
    """One schedule to run, optionally with a mutant."""

    seed: int
    mutant: str = ""
    kind: str = "long"

    def simulation(self, tracing: bool = False) -> Simulation:
        return KINDS[self.kind](self.seed, tracing)


def run(order: Order) -> ScheduleVerdict:
    """Runs one schedule, and returns its verdict."""
    with planted(order.mutant):
        return order.simulation().verdict()


def make_replayable() -> None:
    """Makes a seed reproducible in every process that has PYTHONHASHSEED=0.

    A set's iteration order depends on its elements' hashes, and a msgspec struct's default hash
    includes the memory address of its class, which varies between processes. So this patches Member
    to hash only its node name.
    """
    Member.__hash__ = property(attrgetter("node.__hash__"))  # type: ignore[method-assign, assignment]


def _prepare_process() -> None:
    make_replayable()
    logging.disable(logging.ERROR)  # The injected faults would log errors.
    gc.freeze()
    gc.set_threshold(50_000)


def new_pool(processes: int | None = None, switches: bool = False) -> Pool:
    """Returns a process pool with reproducible seeds. Default: one process per CPU.

    With ``switches``, first builds the native library with its mutants (deliberate bugs) compiled
    in, and makes the workers load that build.
    """
    variables = {"PYTHONHASHSEED": "0"}
    if switches:
        _build.Build("mutants").library(_build.HERE / _build.library_name("mutants"))
        variables["P2PKV_TEST_NATIVE"] = "mutants"
    with patch.dict(os.environ, variables):
        return get_context("spawn").Pool(processes, _prepare_process)


def run_many(
    seeds: Sequence[int], mutant: str = "", processes: int | None = None, kind: str = "long"
) -> Iterator[ScheduleVerdict]:
    """Yields verdicts from several processes, in any order."""
    with new_pool(processes, mutant in SWITCHES) as pool:
        orders = [Order(seed, mutant, kind) for seed in seeds]
        yield from pool.imap_unordered(run, orders, chunksize=4)
