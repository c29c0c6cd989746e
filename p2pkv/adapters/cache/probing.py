"""Maintains the nodes' circuit breakers, logs their state changes, and probes failed nodes."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import count
from random import Random
from typing import Any

from p2pkv import clock, ring
from p2pkv.adapters import logs
from p2pkv.adapters.cache.outcomes import NotAsked, attempt, outcomes_of
from p2pkv.adapters.failure_log import REMIND_NS, FailureLog
from p2pkv.adapters.nodes.circuit_breaker import CircuitBreakers, NodeState, Peer
from p2pkv.client import Client
from p2pkv.client_access import CacheReads, ClientAccess, Unconfirmed
from p2pkv.config import CacheConfig
from p2pkv.errors import P2PKVError

log = logs.logger(__name__)

EFFECTS = {
    NodeState.READ_ONLY: (
        "is read-only; saves skip it until a probe succeeds, but its blocks can still hit (see "
        "`p2pkv status`)"
    ),
    NodeState.UNAVAILABLE: (
        "is unresponsive; its keys miss until a probe succeeds (run `p2pkv doctor`)"
    ),
}


class Prober:
    """Updates the circuit breakers, and probes unhealthy nodes. Thread-safe.

    The probe thread starts when the first node becomes unhealthy. ``recovered`` is called whenever
    a node is healthy again, and must not block.
    """

    def __init__(
        self, client: Client, config: CacheConfig, reads: CacheReads, recovered: Callable[[], None]
    ) -> None:
        self.health = CircuitBreakers(config, Random())
        self._client, self._config = client, config
        self._reads, self._recovered = reads, recovered
        self._failure_log = FailureLog(log, REMIND_NS)
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._closed = False

    def answered(self, peers: Iterable[Peer], state: NodeState) -> None:
        with self._changed:
            self.health.answered(peers, state)
            if table := self._client.router.table:
                self.health.keep_only(table.endpoints)

    def failed(
        self, peer: Peer, state: NodeState, bucket: int, error: P2PKVError, *, is_sure: bool = True
    ) -> None:
        with self._changed:
            now = clock.monotonic()
            if self.health.failed(peer, state, bucket, _reason(error), now, is_sure=is_sure):
                log.warning("%s %s: %s", _name(peer), EFFECTS[state], _reason(error))
            elif peer not in self.health.suspects:
                return
            if self._thread is None and not self._closed:
                self._thread = threading.Thread(target=self._run, name="p2pkv-probes", daemon=True)
                self._thread.start()
            self._changed.notify()

    def refusals(self, peers: Collection[Peer], probes_min: int = 0) -> dict[Peer, NotAsked]:
        """Returns an error for each of these nodes that has failed at least ``probes_min``
        probes."""
        with self._changed:
            records = {peer: self.health.records[peer] for peer in self.health.failing & {*peers}}
        now = clock.monotonic()
        return {
            peer: NotAsked(
                f"{_name(peer)} has been skipped for {(now - record.since) / 1e9:.1f} s "
                f"({record.probes} failed probes); last error: {record.reason}"
            )
            for peer, record in records.items()
            if record.probes >= probes_min
        }

    def close(self, timeout_s: float) -> bool:
        """Stops probing, and returns True if the thread exited in time."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self._thread is None or not self._thread.is_alive()

    # -- the thread

    def _run(self) -> None:
        while due := self._wait():
            outcomes = self._probe(due)
            with self._changed:
                for peer, outcome in zip(due, outcomes, strict=True):
                    self._note(peer, outcome)

    def _wait(self) -> dict[Peer, int]:
        """Waits until probes are due. Returns the bucket to probe per node, or {} after close."""
        with self._changed:
            while not self._closed:
                now, at = clock.monotonic(), self.health.next_probe
                if due := self.health.due(now):
                    return {peer: self.health.records[peer].bucket for peer in due}
                self._changed.wait(None if at is None else (at - now) / clock.SECOND_NS)
            return {}

    def _probe(self, buckets: dict[Peer, int]) -> list[Any]:
        """Probes each node by looking up a nonexistent key in one of its buckets.

        An existing key would not reveal fencing, because a fenced node still serves hits.
        """
        access, timeout = ClientAccess(self._client), self._config.probe_timeout_s
        # A fenced node does not know that it has lost its buckets, so get the ring from others.
        read_only = self.health.failing - self.health.unavailable
        if fenced := [peer for peer in buckets if peer and peer in read_only]:
            with suppress(P2PKVError):
                access.run(lambda context: context.refresh(dict.fromkeys(fenced, False)), timeout)
        table, exists = self._client.router.table, access.reading(self._reads).batch_exists
        keys = [_key_in(bucket, table.bucket_count if table else 1) for bucket in buckets.values()]
        # A prefetch forces an RPC. A read of the shared index would succeed even if the node hangs.
        return attempt(
            keys, lambda: outcomes_of(lambda k: exists(k, prefetch=True, timeout=timeout), keys)
        )

    def _note(self, peer: Peer, outcome: Any) -> None:
        was_healthy = peer not in self.health.failing
        if not isinstance(outcome, P2PKVError):
            self.health.probed(peer, NodeState.HEALTHY, "", clock.monotonic())
            if was_healthy:
                return
            table = self._client.router.table
            has_left = peer and table and peer not in table.endpoints
            name = f"the replacement for node {peer}" if has_left else _name(peer)
            log.info("%s responded to a probe; loads and saves resume", name)
            if not self.health.failing:
                self._failure_log = FailureLog(log, REMIND_NS)  # Log the next failure immediately.
            self._recovered()
        elif not self._closed:
            state = NodeState.READ_ONLY if type(outcome) is Unconfirmed else NodeState.UNAVAILABLE
            self.health.probed(peer, state, _reason(outcome), clock.monotonic())
            if was_healthy:
                log.warning("%s %s: %s", _name(peer), EFFECTS[state], _reason(outcome))
                return
            effect = "misses" if state is NodeState.UNAVAILABLE else "not saved"
            text = f"keys of {_name(peer)} are still {effect}: {_reason(outcome)}"
            self._failure_log.report("probe", type(outcome).__name__, text)


@lru_cache
def _key_in(bucket: int, bucket_count: int) -> bytes:
    keys = (b"{%d}p2pkv-probe" % number for number in count())
    return next(key for key in keys if ring.bucket_of(key, bucket_count) == bucket % bucket_count)


def _reason(error: P2PKVError) -> str:
    return f"{type(error).__name__}: {error}"


def _name(peer: Peer) -> str:
    return "the cluster" if peer is None else f"node {peer}"
