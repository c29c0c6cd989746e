"""Saves the pages of SGLang's radix tree, and writes them back before SGLang evicts them.

Under inclusive caching, a request's pages are saved when they enter the tree. Under exclusive
caching only its windows and states are, since SGLang drops those from inner nodes without notice.
The rest waits until the linker *makes room*: it runs SGLang's own eviction a little ahead of need,
which names each victim. A clean victim goes. A dirty one is locked and written back, and goes in a
later step.

A save locks its nodes until all ranks have reported it, so a copy never reads a reused slot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from p2pkv import clock
from p2pkv.adapters.blocks.plans import SavesDone, Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.exclusive.policy import is_slow
from p2pkv.adapters.reasons import NotSaved
from p2pkv.adapters.sglang.linker.conversations import Conversation, Conversations
from p2pkv.adapters.sglang.linker.records import Mode, Recalled, Save
from p2pkv.adapters.sglang.linker.tree import Lock, Path, Slots, Tree

SAVING_SHARE_MAX = 0.25
"""Only write-backs begin while saves alone lock this share of the GPU's pool."""


@dataclass(eq=False)
class _Running:
    save: Save
    locks: list[Lock]
    slots: list[Slots]
    locked: list[int]
    """The memory that was evictable before these locks."""
    freeing: list[int]
    """The memory that a write-back's victim will free."""
    jobs: Counter[int]
    """How many ranks have yet to report each job."""
    began: int
    has_failed: bool = False


class TreeSaver:
    """All ranks make the same calls. ``ended`` gets each save, and whether it has failed."""

    def __init__(
        self, tree: Tree, ranks: int, tally: Tally, ended: Callable[[Save, bool], None]
    ) -> None:
        self._tree, self._ranks, self._tally, self._ended = tree, ranks, tally, ended
        self.conversations = Conversations()
        self.mode = Mode()
        self._due: list[Save] = []
        self._new: list[_Running] = []
        self._running: list[_Running] = []
        self._victims: dict[Conversation, list[int]] | None = None
        """The dirty victims so far, with their sizes, while the linker makes room."""
        tree.watch_evictions(self._evict)

    # -- state

    @property
    def is_busy(self) -> bool:
        return bool(self._due or self._running)

    @property
    def has_locks(self) -> bool:
        return bool(self._running)

    @property
    def locked(self) -> list[int]:
        return self._total(each.locked for each in self._running)

    @property
    def freeing(self) -> list[int]:
        return self._total(each.freeing for each in self._running)

    def _total(self, amounts: Iterable[Sequence[int]]) -> list[int]:
        return [sum(pool) for pool in zip([0] * len(self._tree.sizes), *amounts, strict=True)]

    def is_slow(self, page_s: float | None, now: int) -> bool:
        """Returns True if the oldest save takes too long for the prefill that it may spare."""
        if not self._running:
            return False
        oldest = self._running[0]
        pages = sum(len(each.save.pages) for each in self._running)
        return is_slow((now - oldest.began) / clock.SECOND_NS, pages * (page_s or 0))

    @property
    def jobs(self) -> list[int]:
        return [job for each in self._running for job in each.jobs]

    def switch(self, mode: Mode) -> None:
        if mode.is_exclusive and not self.mode.is_exclusive:
            # From now on, the store evicts what the GPU has.
            for conversation in self.conversations.newest_first():
                self.conversations.mark(conversation, is_dirty=True)
        self.mode = mode

    def forget(self) -> None:
        """Gives up all pages that no save has locked yet."""
        self.conversations.clear()
        for save in self._due:
            self._ended(save, True)
        self._due = []

    # -- what is saved

    def queue(self, save: Save) -> None:
        """Has the next step begin a save."""
        self._due.append(save)

    def write_back(self, conversation: Conversation, end: int = 0) -> Save:
        """Returns the write-back of a conversation, or of its pages up to a requested ``end``."""
        pages = range(end) if end else range(conversation.start, len(conversation.hashes))
        if pages.stop == len(conversation.hashes):
            self.conversations.mark(conversation, is_dirty=False)
        checkpoints = [at for at in conversation.checkpoints if pages.start <= at <= pages.stop]
        return Save(conversation, pages, checkpoints, is_write_back=True)

    def recall(self, recalled: Recalled) -> None:
        (conversation,) = self.conversations.at([recalled.node])
        self.queue(replace(self.write_back(conversation, recalled.end), recall=recalled.number))

    def make_room(self, wanted: Sequence[int]) -> None:
        """Evicts or writes back until these amounts are free, or will be."""
        if self.mode.is_stalled or not (self.conversations.are_any_dirty or self._running):
            return
        amounts = zip(wanted, self._tree.free(), self.freeing, self._tree.evictable(), strict=True)
        short = [max(0, min(a - free - soon, most)) for a, free, soon, most in amounts]
        if not any(short):
            return
        self._victims = victims = dict[Conversation, list[int]]()
        try:
            self._tree.evict(short)
        finally:
            self._victims = None
        for conversation, size in victims.items():
            self._lock(self.write_back(conversation), size)

    def _evict(self, node: int, evict: Callable[[], None]) -> Sequence[int] | None:
        """Handles SGLang's eviction of a leaf. See ``Tree.watch_evictions``."""
        conversation = next(iter(self.conversations.at([node])), None)
        is_dirty = conversation is not None and conversation.is_dirty
        branch = self._tree.branch(self._tree.path_to(node)) if is_dirty else []
        if conversation and is_dirty and self._victims is not None:
            # The evictions of several pools may name it.
            return self._victims.setdefault(conversation, self._tree.size_of(branch))
        evict()
        if conversation:
            self.conversations.remove(conversation)
            if is_dirty:
                self._keep_rest(conversation, branch)
        return None

    def _keep_rest(self, conversation: Conversation, branch: Path) -> None:
        """Keeps the write-back of what SGLang has left of a conversation that it had to evict."""
        page = self._tree.page
        last = next((n for n in reversed(branch[:-1]) if self._tree.path_to(n.node_id)), None)
        end = (last.path_end if last else branch[0].path_start) // page
        self._tally.add(late_dropped_blocks=len(conversation.hashes) - end)
        if last and end > conversation.start:
            self.conversations.add(conversation.up_to(last.node_id, end), [last.node_id])

    # -- saves in flight

    def lock_due(self) -> None:
        due, self._due = self._due, []
        for save in due:
            is_crowded = self.locked[0] > SAVING_SHARE_MAX * self._tree.sizes[0]
            if self.mode.is_stalled or (is_crowded and not save.is_write_back):
                self._tally.skip(NotSaved.TOO_SLOW, len(save.new))
                if self.conversations.has(
                    save.conversation
                ):  # Its eviction may come at a better time.
                    self.conversations.mark(save.conversation, is_dirty=True)
                self._ended(save, True)
            else:
                self._lock(save, [0] * len(self._tree.sizes))

    def _lock(self, save: Save, freeing: list[int]) -> None:
        tree = self._tree
        if not (path := tree.path_to(save.conversation.node)):
            self._tally.add(late_dropped_blocks=len(save.new))
            if self.conversations.has(save.conversation):
                self.conversations.remove(save.conversation)
            self._ended(save, True)
            return
        before, locks = tree.evictable(), [tree.lock(path[-1].node_id)]
        slots = [tree.full_slots(path, save.pages)] if save.pages else []
        for prefix in self._checkpoints(save, path):
            if own := tree.checkpoint_slots(prefix):
                locks.append(tree.lock(prefix[-1].node_id))
                slots += own
        names: list[set[int]] = [set() for _ in before]
        for group, pages, _ in slots:
            names[group].update(pages)
        save.names = [sorted(own) for own in names]
        locked = [a - b for a, b in zip(before, tree.evictable(), strict=True)]
        running = _Running(save, locks, slots, locked, freeing, Counter(), clock.monotonic())
        self._new.append(running)
        self._running.append(running)

    def _checkpoints(self, save: Save, path: Path) -> list[Path]:
        """Returns the paths to a save's checkpoints. A write-back adds those of shared prefixes."""
        if len(self._tree.sizes) == 1:
            return []
        page = self._tree.page
        ends = {end * page for end in save.checkpoints}
        if save.is_write_back:
            forks = [n for n in path if n.num_children > 1 and n.path_end // page - 1 in save.pages]
            ends.update(n.path_end for n in forks if n is forks[0] or n.num_children > 2)
        return [path[: at + 1] for at, node in enumerate(path) if node.path_end in ends]

    @property
    def unplanned(self) -> list[Save]:
        return [each.save for each in self._new]

    def start(
        self,
        plans: Sequence[list[Transfer]],
        copy: Callable[[list[Transfer], Sequence[Slots]], None],
    ) -> None:
        """Starts the ``unplanned`` saves, with the leader's plan for each."""
        new, self._new = self._new, []
        for each, transfers in zip(new, plans, strict=True):
            each.jobs.update({transfer.job: self._ranks for transfer in transfers})
            if transfers:
                copy(transfers, each.slots)
            else:
                self._end(each)

    def reported(self, done: SavesDone) -> None:
        """Takes one rank's report."""
        for each in self._running[:]:
            each.has_failed |= not done.failed.isdisjoint(each.jobs)
            each.jobs -= done.counts
            if not each.jobs:
                self._end(each)

    def _end(self, each: _Running) -> None:
        self._running.remove(each)
        self._tree.unlock(each.locks)
        save = each.save
        self._ended(save, each.has_failed)
        has_moved = save.recall and save.pages.stop >= save.conversation.anchor
        is_stored = self.conversations.has(save.conversation) and not each.has_failed
        if has_moved and is_stored and self.mode.is_exclusive:
            # Another engine has the conversation now, so it would only take up room here.
            self.conversations.remove(save.conversation)
            self._tree.evict_branch(save.conversation.node)
