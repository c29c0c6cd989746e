"""Does to a ``Shadow`` what vLLM's model runner does to a GPU, and checks all that a step reads.

A group's number is added to each token's, so that the blocks of two groups never look alike.
"""

from typing import NamedTuple

import numpy as np

from combinations.shadow import GARBAGE

FORWARD, MOVE, CHECKPOINT = "a forward pass", "a state's move", "a checkpoint"


class Work(NamedTuple):
    """A step computes a request's tokens ``start:stop``, of which the last are ``drafts``."""

    name: str
    numbers: np.ndarray
    """The numbers of the request's whole text. Later tokens are thrown away."""
    start: int
    right: int
    """The drafts from this position on are rejected."""
    stop: int
    drafts: int
    is_first: bool
    """True in its first step since it got its blocks."""


class _Context(NamedTuple):
    """The blocks that a request has read in its last step, at these ``places`` of its table."""

    places: tuple[int, int]
    blocks: np.ndarray
    writes: int


def is_recurrent(group):
    return type(group).__name__ == "MambaManager"


class Runner:
    def __init__(self, groups, shadow, violations):
        """``groups`` has vLLM's manager for each group of layers."""
        self._groups, self._shadow, self._violations = groups, shadow, violations
        self._attention = [n for n, group in enumerate(groups) if not is_recurrent(group)]
        self._recurrent = [n for n, group in enumerate(groups) if is_recurrent(group)]
        self._requests = {}
        """For each request and group, a ``_Context``, or its state's place in the table and how
        many accepted drafts it is behind that place."""
        self._step, self._work, self._moves = None, [], []

    def _blocks(self, work, group, start, stop):
        table = self._groups[group].req_to_blocks[work.name]
        return np.array([block.block_id for block in table[start:stop]])

    def _block(self, work, group, place):
        return self._groups[group].req_to_blocks[work.name][place].block_id

    def prepare(self, step, work):
        """Queues what comes before ``bind_connector_metadata``."""
        shadow, self._step, self._work = self._shadow, step, work
        shadow.now += 1
        for name in step.finished_req_ids:
            self._requests.pop(name, None)
        for block in step.new_block_ids_to_zero or ():
            shadow.fill(block, 0, "zeroing")
        for copy in step.kv_cache_block_copies or ():
            shadow.copy(copy.src_block_id, copy.dst_block_id, "copy-on-write")
        for each in work:
            if each.is_first:
                sizes = {group: self._groups[group].block_size for group in self._recurrent}
                self._requests[each.name] = {g: ((each.start - 1) // sizes[g], 0) for g in sizes}
            for group in self._recurrent:
                self._move_state(each, group)

    def _move_state(self, work, group):
        own = self._requests[work.name]
        (former, accepted), at = own[group], (work.stop - 1) // self._groups[group].block_size
        if former not in (-1, at):
            source = self._block(work, group, former + accepted)
            self._shadow.copy(source, self._block(work, group, at), MOVE)
        own[group] = at, accepted * (former == at)

    def forward(self):
        self._shadow.now += 1
        parts = [(work, group) for work in self._work for group in self._attention]
        unchecked = [part for part in parts if not self._append(*part)]
        for part in unchecked:
            self._write(*part)
        for part in unchecked:  # A request may read what its sibling writes in this step.
            self._read(*part)
        for work in self._work:
            for group in self._recurrent:
                self._forward_state(work, group)
        for group, wanted in (getattr(self._step, "mamba_prefill_checkpoints", None) or {}).items():
            for work in (work for work in self._work if work.name in wanted):
                offset, block = wanted[work.name]
                self._shadow.fill(block, _number(work, group, work.start + offset), CHECKPOINT)

    def finish(self):
        """Queues the moves of states that may follow ``wait_for_save``."""
        self._shadow.now += 1
        while self._moves:
            self._shadow.copy(*self._moves.pop(), MOVE)
        self._step, self._work = None, []

    # -- attention

    def _places(self, work, group):
        """Returns the first token that a step reads, and the range of its blocks in the table."""
        size = self._groups[group].block_size
        first = max(0, self._groups[group].get_num_skipped_tokens(work.start))
        return first, (first // size, (work.stop - 1) // size + 1)

    def _append(self, work, group):
        """Adds one token to a context that nothing else has changed, or returns False."""
        own, shadow = self._requests[work.name], self._shadow
        if work.stop != work.start + 1 or group not in own or self._step.kv_cache_block_copies:
            return False
        places, blocks, writes = own[group]
        if places != self._places(work, group)[1] or not shadow.touch_again(blocks, writes):
            return False
        block, size = int(blocks[-1]), self._groups[group].block_size
        shadow.rows[block, work.start % size] = _number(work, group, work.stop)
        shadow.filled[block] = work.start % size + 1
        shadow.changed(block, FORWARD)
        own[group] = _Context(places, blocks, shadow.writes)
        return True

    def _write(self, work, group):
        size, new = self._groups[group].block_size, np.full(work.stop - work.start, GARBAGE)
        right = work.numbers[work.start : work.right] + np.uint64(group)
        new[: len(right)] = right
        first, tokens = work.start // size, np.arange(work.start, work.stop)
        blocks = self._blocks(work, group, first, (work.stop - 1) // size + 1)
        self._shadow.rows[blocks[tokens // size - first], tokens % size] = new
        starts = (first + np.arange(len(blocks))) * size
        self._shadow.filled[blocks] = np.clip(work.right - starts, 0, size)
        self._shadow.written(blocks, FORWARD)

    def _read(self, work, group):
        size, (first, places) = self._groups[group].block_size, self._places(work, group)
        self._shadow.touch(blocks := self._blocks(work, group, *places), FORWARD)
        right = work.numbers[first : work.start]
        seen = self._shadow.rows[blocks, :size].ravel()[first % size :][: len(right)]
        self._compare(work, group, seen, right, first)
        self._requests[work.name][group] = _Context(places, blocks, self._shadow.writes)

    def _compare(self, work, group, seen, right, first):
        if len(wrong := np.flatnonzero(seen != right + np.uint64(group))):
            self._violations.add(
                "a step reads wrong numbers",
                f"request {work.name} at {work.start}:{work.stop}, group {group}, "
                f"tokens {first + wrong[0]} to {first + wrong[-1]}",
            )

    # -- recurrent states

    def _forward_state(self, work, group):
        own, size, shadow = self._requests[work.name], self._groups[group].block_size, self._shadow
        (at, accepted), last = own[group], work.start - 1
        if 0 <= last < len(work.numbers):
            seen = shadow.rows[self._block(work, group, at + accepted), :1]
            self._compare(work, group, seen, work.numbers[last : work.start], last)
        base = work.stop - work.drafts
        if base > work.start + 1 and not hasattr(self._step, "mamba_prefill_checkpoints"):
            self._checkpoint_in_table(work, group)
        for draft in range(work.drafts + 1):
            state = _number(work, group, base + draft)
            shadow.fill(self._block(work, group, at + draft), state, FORWARD)
        own[group] = at, work.right - base
        if work.drafts and (aligned := work.right // size * size) >= base:
            places = at + aligned - base, aligned // size - 1
            self._moves.append([self._block(work, group, place) for place in places])
            if at == places[1]:
                own[group] = at, 0

    def _checkpoint_in_table(self, work, group):
        """Before vLLM 0.36, the kernel itself decides where it keeps a prefill's checkpoint."""
        from vllm.model_executor.layers.mamba.checkpoint import compute_mamba_prefill_checkpoints

        own = self._groups[group]
        [offset], [at] = compute_mamba_prefill_checkpoints(
            [work.stop],
            [work.stop - work.start],
            own.block_pool.hash_block_size,
            own.block_size,
            own.kv_cache_spec.prefill_checkpoint_alignment,
            False,
            own.cache_hit_alignment_tokens,
        )
        if offset and (block := self._block(work, group, at)):
            self._shadow.fill(block, _number(work, group, work.start + offset), CHECKPOINT)


def _number(work, group, tokens):
    """Returns what a step computes for the last of these many tokens."""
    is_right = tokens <= min(work.right, len(work.numbers))
    return work.numbers[tokens - 1] + np.uint64(group) if is_right else GARBAGE
