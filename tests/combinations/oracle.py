"""Checks each transfer of a rank against every timing that a GPU allows, whichever the test has.

``shadow.py`` has the rules. The intervals come from the connector's own calls, so the oracle
repeats none of its decisions. A load that succeeds counts as right, since every save is checked.
"""

from collections import Counter
from itertools import islice

import numpy as np
from vllm_stand_ins import HostCopies

from combinations.runner import Runner, is_recurrent
from combinations.shadow import Shadow, numbers_of


def after(owner, name, hook):
    """Has a method call ``hook(result, *arguments)`` before it returns."""
    call = getattr(owner, name)

    def hooked(*arguments, **keywords):
        hook(result := call(*arguments, **keywords), *arguments)
        return result

    setattr(owner, name, hooked)


class Texts:
    """Knows the numbers that each block hash stands for."""

    def __init__(self, layout):
        self._layout, self._ends = layout, {}

    def add(self, text):
        """Returns the text's numbers."""
        numbers, layout = numbers_of(text), self._layout
        hashes = enumerate(layout.hashes(text), 1)
        if new := {name: at * layout.hash_tokens for at, name in hashes if name not in self._ends}:
            first = max(0, min(new.values()) - layout.block_tokens)
            kept = numbers[first:].copy()
            self._ends |= {name: (kept, first, end) for name, end in new.items()}
        return numbers

    def last(self, name, count):
        """Returns the numbers up to a hash, from the last multiple of ``count`` tokens on."""
        if name not in self._ends:  # The connector pads a load with a name that nothing has.
            return np.array([], np.uint64)
        numbers, first, end = self._ends[name]
        return numbers[(end - 1) // count * count - first : end - first]


class Oracle:
    def __init__(self, scheduler, worker, texts, violations):
        """``worker`` is the rank's ``ConnectorWorker``."""
        manager = scheduler.kv_cache_manager
        self._pool, self._groups = manager.block_pool, manager.coordinator.single_type_managers
        self._texts, self._violations, self.counts = texts, violations, Counter()
        size = max(group.block_size for group in self._groups)
        self.shadow = Shadow(len(self._pool.blocks), size, violations)
        self.runner = Runner(self._groups, self.shadow, violations)
        self.causes = {}
        """A test may note here what has planned each save."""
        self._saves, self._loads, self._step_ends = set(), {}, {}
        self._loads_event = 0
        after(worker._saver, "start", self._saves_start)
        after(worker._saver, "write_back_now", self._flushed)
        after(worker._saver, "take_done", self._saves_reported)
        after(worker._loader, "start", self._loads_start)
        after(worker._loader, "take_finished", self._loads_reported)
        after(worker, "order_loads", self._loads_ordered)
        after(worker, "settle", self._settled)
        after(scheduler, "update_from_output", self._step_returned)

    def _numbers(self, name, group):
        size = 1 if is_recurrent(self._groups[group]) else self._groups[group].block_size
        return self._texts.last(name, size) + np.uint64(group)

    def _rows(self, transfer):
        return {
            block: self._numbers(name, run.group)
            for run in transfer.runs
            for name, block in zip(run.hashes, run.blocks, strict=True)
        }

    # -- steps

    def end_step(self, step):
        self.runner.finish()
        if step.total_num_scheduled_tokens:  # The output of an empty step waits for nothing.
            self._step_ends[id(step)] = self.shadow.now
        if step.preempted_req_ids:
            self._check_prefix_cache()

    def _step_returned(self, _, step, output):
        self.shadow.done = max(self.shadow.done, self._step_ends.pop(id(step), 0))

    def synchronize(self):
        self.shadow.done = self.shadow.now

    def _check_prefix_cache(self):
        """A hit on a free block may never come, so a wrong one is reported at once."""
        wrong = []
        for block in self._pool.blocks:
            if (cached := block.block_hash) and not block.ref_cnt:
                right = self._numbers(cached[:-4], int.from_bytes(cached[-4:], "big"))
                wrong += [] if self.shadow.has(block.block_id, right) else [block.block_id]
        if wrong:
            self._violations.add("vLLM's prefix cache has blocks that no step writes", wrong[:8])

    # -- saves

    def _saves_start(self, _, keys, saves):
        for save in saves:
            what = "a write-back" if save.is_write_back else "a save"
            what += f" for {self.causes.pop(save.job)}" if save.job in self.causes else ""
            self.shadow.read_begins(save.job, what, self._rows(save))
            self._saves.add(save.job)
            self.counts.update({what, "saves"})

    def _end_saves(self, jobs):
        for job in jobs:
            self.shadow.read_ends(job)
            self._saves.discard(job)

    def _flushed(self, _, keys, save, timeout_s):
        self._saves_start(None, keys, [save])
        self._end_saves([save.job])

    def _saves_reported(self, done):
        self._end_saves(done.counts if done else ())

    # -- loads

    def _loads_ordered(self, _):
        self._loads_event = self.shadow.now

    def _loads_start(self, _, keys, plan, marker):
        for load in plan.loads:
            self._loads[load.request] = load
            if load.swap:  # Its write-back has the load's event, and reads each block before it.
                self._flushed(None, keys, load.swap.write_back, None)
            self.shadow.write_begins(load.blocks, "a load", self._loads_event)
            self.counts["loads"] += 1

    def _loads_reported(self, failures):
        for name in failures.keys() & self._loads:
            load, failed = self._loads.pop(name), set(failures[name])
            rows = {block: row for block, row in self._rows(load).items() if block not in failed}
            self.shadow.write_ends(load.blocks, rows)
            self.counts["failed loads"] += bool(failed)

    def _settled(self, *_):
        """All transfers have ended for a reset, which abandons the loads."""
        self._end_saves(list(self._saves))
        while self._loads:
            self.shadow.write_ends(self._loads.popitem()[1].blocks, {})


class Offloading:
    """Adds the copies of vLLM's ``OffloadingConnector``, which shares the blocks in a
    ``MultiConnector``. Each of them waits for all work that is queued at its start."""

    def __init__(self, shadow):
        self._shadow, self._host, self._loads = shadow, {}, {}
        after(HostCopies, "submit_store", self._store)
        after(HostCopies, "submit_load", self._load)
        after(HostCopies, "get_finished", self._reported)
        after(HostCopies, "wait", self._awaited)
        after(HostCopies, "make_compute_wait", self._awaited_by_stream)

    @staticmethod
    def _places(copies, device, host):
        """Returns the host's address for each of a copy's blocks."""
        places = list(copies._places(device, host))
        first, start = (
            islice(places, len(places) // len(copies._pages)),
            copies._pages[0].data_ptr(),
        )
        return {(on_device - start) // size: on_host for on_device, on_host, size in first}

    def _store(self, _, copies, job, device, host):
        places = self._places(copies, device, host)
        filled = self._shadow.filled  # With a finer hash, it also copies partly filled blocks.
        rows = {block: self._shadow.rows[block, : filled[block]].copy() for block in places}
        self._shadow.read_begins(("offloading", job), "a copy of vLLM's offloading", rows)
        self._host |= {places[block]: row for block, row in rows.items()}

    def _load(self, _, copies, job, host, device):
        places = self._places(copies, device, host)
        self._loads[job] = {block: self._host[address] for block, address in places.items()}
        self._shadow.write_begins(list(places), "a load of vLLM's offloading", self._shadow.now)

    def _reported(self, results, copies):
        self._awaited(None, copies, [result.job_id for result in results])

    def _awaited(self, _, copies, jobs):
        for job in jobs:
            self._shadow.read_ends(("offloading", job))
            if rows := self._loads.pop(job, None):
                self._shadow.write_ends(list(rows), rows)

    def _awaited_by_stream(self, _, copies, jobs):
        """The copies then count as work in the stream, which a load must not overtake."""
        self._shadow.now += 1
        for job in jobs:
            self._shadow.touch(self._shadow.read_ends(("offloading", job)), "vLLM's offloading")
