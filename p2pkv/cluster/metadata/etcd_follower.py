"""Watches one cluster's keys in etcd, and catches up after a compaction or a loss of etcd's data.

If etcd was emptied or restored from a backup, this module detects that. On a registered node, it
then records in etcd that a new *history* (a period without data loss) has begun.
``cluster/metadata/histories.py`` has the recovery rules.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from random import Random

import msgspec

from p2pkv.clock import SECOND_NS, Clock
from p2pkv.cluster.etcd import _etcd_pb2 as pb
from p2pkv.cluster.etcd.client import EtcdClient, Range, get, if_revision, put
from p2pkv.cluster.etcd.watch import Compacted
from p2pkv.cluster.metadata.etcd_view import (
    UNREVISED_MIN,
    Declaration,
    Declared,
    Decoder,
    Keys,
    boot_of,
    copy,
    written_to,
)
from p2pkv.cluster.metadata.histories import brought_back, continues, following, is_ahead, is_undone
from p2pkv.cluster.metadata.records import Delta, View, apply, difference
from p2pkv.errors import AuthorityUnavailable, ConfigError
from p2pkv.types import BootId, NodeId

log = logging.getLogger(__name__)

BOOTS_AT_ONCE = 100
"""The most boots in one transaction, which is below etcd's limit of operations."""
NEW_NS = 60 * SECOND_NS
"""A node that started against an already restored etcd counts as a newcomer (see ``Delta``) for
this long. Records that other nodes write back override a newcomer's cached records.
"""
CONFIRMATIONS = 3
"""How many queries must indicate a restore, since a lagging etcd member looks the same."""

OnBoots = Callable[[Mapping[NodeId, BootId | None]], None]


class Replaced(Exception):
    """etcd was restored or emptied: its data do not follow from the state that this node saw."""


class EtcdFollower:
    """Streams the changes in etcd that follow a given view.

    ``remembers()`` returns True if this process is a registered node of the cluster. Only
    registered nodes write their cached metadata back after etcd loses data.
    """

    def __init__(
        self,
        client: EtcdClient,
        keys: Keys,
        decoder: Decoder,
        clock: Clock,
        rng: Random,
        remembers: Callable[[], bool],
    ) -> None:
        self.breaks = 0
        """How often the watch has ended."""
        self.newcomer = False
        """True if etcd's data were replaced before this node started, and not since."""
        self._began_ns = 0
        self._sure = asyncio.Event()
        self._sure.set()
        self._client = client
        self._keys = keys
        self._decoder = decoder
        self._read_view_once = Decoder(keys, quiet=True)
        self._clock = clock
        self._rng = rng
        self._remembers = remembers
        self._state = View()
        self._advanced = asyncio.Event()
        self._raft_index = 0
        self._response_revision = 0

    async def run(self, view: View, on_boots: OnBoots) -> AsyncGenerator[Delta, None]:
        """Yields the changes after ``view``, indefinitely. ``view`` itself is not changed.

        If etcd no longer has all events since then, everything is read again and the delta is the
        difference.
        """
        self._state, self._began_ns = copy(view), self._clock()
        self._sure.clear()
        try:
            async with aclosing(self._follow(on_boots)) as deltas:
                async for delta in deltas:
                    yield delta
        finally:
            self._sure.set()

    async def _follow(self, on_boots: OnBoots) -> AsyncGenerator[Delta, None]:
        while True:
            self._advanced.set()
            replaced = False
            try:
                async with aclosing(self._watch()) as deltas:
                    async for delta in deltas:
                        on_boots(delta.boots)
                        if delta:
                            yield delta
            except Compacted as e:
                log.info("%s; reloading the cluster's state", e)
            except Replaced:
                replaced = True
            except Declared as e:
                log.info("%s; reloading the cluster's state", e)
            for delta in await self._catch_up(replaced):
                on_boots(delta.boots)
                if delta:
                    yield delta

    async def _watch(self) -> AsyncGenerator[Delta, None]:
        """Yields the watch's changes until it raises Compacted, Replaced or Declared."""
        state = self._state
        start = state.revision - state.history.base + 1
        async with aclosing(self._client.watch(self._keys.prefix, start, self)) as batches:
            async for events in batches:
                delta = self._decoder.delta(events, state.history)
                if is_undone(delta) and self._remembers():
                    raise Replaced
                apply(state, delta)
                yield delta
                self._advanced.set()

    async def reach(self, revision: int) -> None:
        """Waits until the changes up to etcd's ``revision``, or a new history, were yielded."""
        history = self._state.history
        while self._state.history == history and self._state.revision < history.base + revision:
            self._advanced.clear()
            await self._advanced.wait()

    # -- rollback detection

    async def is_sure(self, timeout_s: float) -> bool:
        """Waits until an etcd rollback has been ruled out or handled. Returns False on a timeout.

        Replacing etcd's data breaks the watch. So after each break, the data are in doubt until
        they have been compared with this node's view. They are never in doubt unless ``run`` is
        running.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await self._sure.wait()
        except TimeoutError:
            return False
        return True

    @property
    def in_doubt(self) -> bool:
        """True while etcd's data may have been replaced; see ``is_sure``."""
        return not self._sure.is_set()

    async def opened(self) -> None:
        """Checks etcd's data whenever the watch opens. Raises Replaced if they were replaced."""
        for attempt in range(CONFIRMATIONS):
            if attempt:
                await asyncio.sleep(self._rng.uniform(0.05, 0.15))
            found, index = await self._load()
            fresh = self._read_view_once.view(*found, self._state)
            if not continues(self._state, fresh) or fresh.revision < self._response_revision:
                raise Replaced
            if index >= min(self._raft_index, found.revision + UNREVISED_MIN):
                self._raft_index = index
                self._sure.set()
                return
        raise Replaced

    def note_answer(self, revision: int) -> None:
        """Notes the revision of a change by this node, which the watch may report later."""
        self._response_revision = max(self._response_revision, revision)

    def broken(self) -> None:
        """Notes that the watch has ended, which puts the history in doubt."""
        self.breaks += 1
        self._sure.clear()

    async def _load(self) -> tuple[Range, int]:
        """Returns all of the cluster's keys, and etcd's Raft index.

        The index reveals a restore even if this node has seen nothing newer than the backup. That
        matters because the lost changes may have superseded this node.
        """
        found = await self._client.get_prefix(self._keys.prefix)
        written = await written_to(self._client)
        return found, max(self._raft_index, found.revision) if written is None else written

    async def _load_in_the_end(self) -> tuple[Range, int]:
        """Retries ``_load`` at a modest rate until etcd responds."""
        while True:
            try:
                return await self._load()
            except AuthorityUnavailable as e:
                log.debug("could not read the cluster's state: %s", e)  # The client has logged it.
                await asyncio.sleep(self._rng.uniform(0.5, 1.0))

    # -- reading everything again

    async def _catch_up(self, replaced: bool) -> list[Delta]:
        """Returns the deltas from the known state to that in etcd, one for each history."""
        known, decoder = self._state, self._decoder
        found, index = await self._load_in_the_end()
        fresh = decoder.view(*found, known)
        if continues(known, fresh) and not replaced:
            return [self._step(fresh)]
        self._raft_index = self._response_revision = 0
        if not self._remembers():
            return [self._step(fresh)]
        steps = []
        if newer := brought_back(known, fresh, found.revision - index):
            steps.append(Delta(revision=known.revision, buckets={**newer}))
        while is_ahead(known, fresh):
            self.newcomer = False
            await self._declare(known, fresh)
            found, _ = await self._load_in_the_end()
            fresh = decoder.view(*found, known)
        newcomer = self.newcomer and not replaced and self._clock() - self._began_ns < NEW_NS
        self.newcomer = False
        steps.append(msgspec.structs.replace(self._step(fresh), newcomer=newcomer))
        return steps

    def _step(self, fresh: View) -> Delta:
        """Adopts a view that was read again, and returns the delta that leads to it."""
        delta = msgspec.structs.replace(difference(self._state, fresh), gap=True)
        self._state = fresh
        return delta

    async def _declare(self, known: View, found: View) -> None:
        """Declares another history, and writes back the boots and parameters that are known."""
        keys = self._keys
        declared = following(known, secrets.token_hex(8), self._client.term.first_revision)
        try:
            await self._restore_boots(known.boots)
            reads = (await self._client.txn([], [get(keys.history), get(keys.meta)])).reads
            history, meta = (kvs[0].mod_revision if kvs else 0 for kvs in reads)
            if self._decoder.history(reads[0]).mark != found.history.mark:
                return  # Another node has declared one first.
            value = msgspec.json.encode(
                msgspec.convert(declared, Declaration, from_attributes=True)
            )
            puts = [put(keys.history, value)]
            if known.meta is not None and known.meta != found.meta:
                puts.append(put(keys.meta, msgspec.json.encode(known.meta)))
            if known.copies is not None and known.copies != found.copies:
                puts.append(put(keys.copies, b"%d" % known.copies))
            done = await self._client.txn(
                [if_revision(keys.history, history), if_revision(keys.meta, meta)], puts
            )
        except AuthorityUnavailable as e:
            log.warning("could not restore the records that etcd has lost; retrying: %s", e)
            await asyncio.sleep(self._rng.uniform(0.1, 0.3))
            return
        if done.succeeded:
            log.warning(
                "etcd was rolled back (restored from a backup, or emptied); the nodes are "
                "restoring its records. Blocks on disk may be dropped. If you use tenants, check "
                "`p2pkv tenants list`, and repeat any missing changes"
            )

    async def _restore_boots(self, known: Mapping[NodeId, BootId]) -> None:
        """Writes back the known boots, so that no boot number is given out twice."""
        left = list(known)
        while left:
            part, left = left[:BOOTS_AT_ONCE], left[BOOTS_AT_ONCE:]
            names = [self._keys.boot(node) for node in part]
            reads = (await self._client.txn([], [get(name) for name in names])).reads
            guards, puts = [], []
            for node, name, kvs in zip(part, names, reads, strict=True):
                if _boot(kvs) < known[node]:
                    guards.append(if_revision(name, kvs[0].mod_revision if kvs else 0))
                    puts.append(put(name, b"%d" % known[node]))
            if puts and not (await self._client.txn(guards, puts)).succeeded:
                left += part  # Another node has written one of them, so all are read again.


def _boot(kvs: list[pb.KeyValue]) -> int:
    """Returns the boot that a read found, or 0 if there is no readable one."""
    try:
        return boot_of(kvs[0]) if kvs else 0
    except ConfigError:
        return 0
