"""A model of one GPU's KV cache, which stands for every timing that the GPU allows. Does no I/O.

It has a number for each token of each block, which stands for the token's whole prefix. Work is
applied in the order of the engine's CUDA stream. That work is only queued, and the GPU may do it at
any later time, so:

* A copy from the GPU may read from its event on, until the worker reports it. Its blocks must be
  right at the event, and no work that is queued before the report may change them.
* A copy to the GPU may write once its event, and the steps whose outputs the scheduler has, are
  complete. No later work may touch its blocks until the worker reports it, and no other copy.
"""

from collections import Counter

import numpy as np

GARBAGE = np.uint64(1)
_FACTORS = np.random.default_rng(0).integers(1, 1 << 63, 1 << 18, np.uint64) | np.uint64(1)


def numbers_of(text):
    """Returns a number for each prefix of a text, which has one byte per token."""
    return np.cumsum((np.frombuffer(text, np.uint8) + np.uint64(1)) * _FACTORS[: len(text)])


class Violations:
    def __init__(self):
        self.counts, self.examples = Counter(), {}

    def add(self, kind, details):
        self.counts[kind] += 1
        self.examples.setdefault(kind, details)

    def lines(self):
        return [f"{kind} ({n} times): {self.examples[kind]}" for kind, n in self.counts.items()]


class Shadow:
    def __init__(self, blocks, block_tokens, violations):
        self.rows, self._violations = np.zeros((blocks, block_tokens), np.uint64), violations
        self.filled = np.zeros(blocks, np.int64)
        """How many tokens of each block are final. A later step may append to them."""
        self.now = self.done = 0
        """Places in the stream: its end, and how much of it is known to be complete."""
        self.writes, self.last_write = 0, np.zeros(blocks, np.int64)
        """A count of all writes, and its value at each block's last one."""
        self._touched = np.zeros(blocks, np.int64)
        """The place in the stream of the last work that reads or writes each block."""
        self._is_loading = np.zeros(blocks, bool)
        self._readers = {}
        """For each block, the numbers that each copy from it must find."""
        self._reads = {}
        """The description and the blocks of each such copy."""

    # -- work in the stream

    def touch(self, blocks, by):
        self._touched[blocks] = self.now
        if self._is_loading[blocks].any():
            self._violations.add(f"{by} touches a block during its load", list(blocks)[:8])

    def touch_again(self, blocks, writes):
        """Works like ``touch`` and returns True, if none of the blocks has changed since the count
        of ``writes``. Most steps of a request then need not compare its whole context."""
        if is_unchanged := self.last_write[blocks].max() <= writes:
            self._touched[blocks] = self.now
        return is_unchanged

    def written(self, blocks, by):
        """Notes that the caller has changed these ``rows``."""
        self.touch(blocks, by)
        for block in map(int, blocks):
            self.changed(block, by)

    def changed(self, block, by):
        self.last_write[block] = self.writes = self.writes + 1
        for job, right in list(self._readers[block].items()) if block in self._readers else ():
            if not self.has(block, right):
                del self._readers[block][job]
                self._violations.add(f"{by} changes a block during {self._reads[job][0]}", block)

    def fill(self, block, value, by):
        self.rows[block], self.filled[block] = value, self.rows.shape[1]
        self.written([block], by)

    def copy(self, source, target, by):
        self.touch([source], by)
        self.fill(target, self.rows[source], by)
        self.filled[target] = self.filled[source]

    def has(self, block, numbers):
        return (self.rows[block, : len(numbers)] == numbers).all()

    # -- copies beside the stream

    def read_begins(self, job, what, rows):
        """``rows`` maps each block to the numbers that it must begin with."""
        self._reads[job], wrong = (what, list(rows)), []
        for block, right in rows.items():
            if self._is_loading[block] or not self.has(block, right):
                wrong.append(block)
            else:
                self._readers.setdefault(block, {})[job] = right
        if wrong:
            details = f"{len(wrong)} of {len(rows)} blocks, such as {wrong[:4]}"
            self._violations.add(f"{what} may read blocks that are not right", details)

    def read_ends(self, job):
        """Returns the copy's blocks."""
        _, blocks = self._reads.pop(job, (None, []))
        for block in filter(self._readers.__contains__, blocks):
            self._readers[block].pop(job, None)
            if not self._readers[block]:
                del self._readers[block]
        return blocks

    def write_begins(self, blocks, what, event):
        """The copy waits for the stream up to the place ``event``."""
        if (self._touched[blocks] > max(self.done, event)).any():
            self._violations.add(f"{what} may overtake work on its blocks", blocks[:8])
        if self._is_loading[blocks].any() or not self._readers.keys().isdisjoint(blocks):
            self._violations.add(f"{what} writes the blocks of another transfer", blocks[:8])
        self._is_loading[blocks], self.rows[blocks] = True, GARBAGE
        self.last_write[blocks] = self.writes = self.writes + 1

    def write_ends(self, blocks, rows):
        """``rows`` has the numbers of those ``blocks`` that have arrived."""
        self._is_loading[blocks] = False
        for block, numbers in rows.items():
            self.rows[block, : len(numbers)], self.filled[block] = numbers, len(numbers)
