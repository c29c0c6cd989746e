"""The circuit breakers of one client, and the thread that probes the peers behind open ones."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from itertools import repeat
from random import Random
from typing import Any, Literal

from p2pkv import clock, ring
from p2pkv.adapters import logs
from p2pkv.adapters.cache.breaker import BreakerPolicy, Breakers, PeerTrouble
from p2pkv.adapters.notices import REMIND_NS, Notices
from p2pkv.client import Client
from p2pkv.errors import (
    AuthorityUnavailable,
    BatchError,
    ClusterMismatch,
    ConfigError,
    DeadlineExceeded,
    Indeterminate,
    P2PKVError,
    ProtocolError,
    Stalled,
    TooManyOpenFiles,
    Unreachable,
)
from p2pkv.operations.hits_only import Unconfirmed, hits_only
from p2pkv.operations.routing import Location
from p2pkv.types import Member

log = logs.logger(__name__)

TROUBLE = (
    Unreachable,
    DeadlineExceeded,
    Stalled,
    Indeterminate,
    AuthorityUnavailable,
    ClusterMismatch,
    ProtocolError,
    ConfigError,  # etcd refuses us
    TooManyOpenFiles,
)
"""These errors say something about a peer, and nothing about the key."""

Peer = Member | None
"""None stands for the cluster as a whole, when no primary is known."""


class NotAsked(Unreachable):
    """The key's owner has failed several times and is not asked for now. Nothing was sent."""


class PeerGuard:
    """Learns from the outcomes of calls which peers are not to be asked.

    Any thread may use it. A thread that probes is started with the first breaker that opens.
    ``recovered`` is called whenever one closes, and must not wait.

    ``of`` names the calls that it guards.
    A guard of "hits" is content with a node that answers only for the values that it holds.
    """

    def __init__(
        self,
        client: Client,
        policy: BreakerPolicy,
        recovered: Callable[[], None],
        *,
        of: Literal["all", "hits", "writes"] = "all",
    ) -> None:
        self._of = of
        self._recovered = recovered
        self._reminders = Notices(log, REMIND_NS)
        self._client = client
        self._timeout_s = policy.probe_ns / clock.SECOND_NS
        self._breakers: Breakers[Peer] = Breakers(policy, Random())
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._closed = False

    def __bool__(self) -> bool:
        """Returns True if any peer has failed lately. Otherwise no key needs a check."""
        return bool(self._breakers.failing)

    @property
    def failing(self) -> list[Peer]:
        """Returns the peers whose breakers are open."""
        with self._changed:
            return list(filter(self._breakers.refuses, self._breakers.failing))

    def refused(self, keys: Sequence[Any], probes_min: int = 0) -> dict[int, NotAsked]:
        """Returns, by index, the error for each key whose primary is not to be asked, and has
        failed at least ``probes_min`` probes."""
        places = self._client.locate(keys)
        peers = {_peer(place) for place in places}
        with self._changed:
            troubles = {peer: t for peer in peers if (t := self._breakers.trouble(peer))}
        if not troubles:
            return {}
        now = clock.monotonic()
        errors = {
            peer: NotAsked(_sentence(peer, t, now))
            for peer, t in troubles.items()
            if t.probes >= probes_min
        }
        found = ((i, _peer(place)) for i, place in enumerate(places))
        return {i: errors[peer] for i, peer in found if peer in errors}

    def learn(self, keys: Sequence[Any], results: Sequence[Any]) -> None:
        """Updates the breakers by the outcomes of keys that were asked for.

        A peer for whose keys a lookup had a hit has not failed. The backups of a dead node answer
        for the keys that they have, and only a miss has to wait for the failover. Nearly every
        prompt ends in misses, so an open breaker would lose just the hits that the copies keep.
        """
        kinds = set(map(type, results))
        # Every call comes here, and the usual one should cost no loop in Python.
        if not self._breakers.failing and not any(map(issubclass, kinds, repeat(TROUBLE))):
            return
        failed = [
            i
            for i, r in enumerate(results)
            if isinstance(r, TROUBLE) and (type(r) is not Unconfirmed or self._of != "hits")
        ]
        peers = [_peer(place) for place in self._client.locate(keys)]
        hit = {p for p, r in zip(peers, results, strict=True) if r is True or type(r) is bytes}
        failed = [i for i in failed if peers[i] not in hit]
        bad = {peers[i]: i for i in failed if not isinstance(results[i], NotAsked)}
        refused = {peers[i] for i in failed}
        with self._changed:
            for peer in set(peers) - refused:
                self._succeeded(peer, peer)
            for peer, i in bad.items():
                self._failed(peer, keys[i], results[i])

    def _failed(self, peer: Peer, key: Any, error: P2PKVError) -> None:
        reason = _reason(error)
        name = key.encode() if isinstance(key, str) else bytes(key)
        if self._of == "writes":
            name = _missing_beside(name)
        if self._breakers.failed(peer, name, reason, clock.monotonic()):
            effect = "is not asked for now"
            if self._of == "writes":
                effect = "saves nothing for now, but its blocks can still hit (see `p2pkv status`)"
            log.warning("%s %s: %s", _name(peer), effect, reason)
            self._start_probing()

    def await_cluster(self, error: P2PKVError) -> None:
        """Opens the breaker of the whole cluster, which is then probed until it answers."""
        with self._changed:
            while not self._breakers.refuses(None):
                self._breakers.failed(None, b"any key", _reason(error), clock.monotonic())
            self._start_probing()

    def _succeeded(self, peer: Peer, answering: Peer) -> None:
        """Closes the peer's breaker. ``answering`` is the node that serves its keys now."""
        was_refused = self._breakers.refuses(peer)
        self._breakers.succeeded((peer,))
        if not was_refused:
            return
        instead = "" if peer in (None, answering) else f" in place of {peer}"
        log.info("%s answers%s, and is asked again", _name(answering if instead else peer), instead)
        if not self._breakers.refused():
            self._reminders = Notices(log, REMIND_NS)  # the next trouble is news
        self._recovered()

    def _start_probing(self) -> None:
        if self._thread is None and not self._closed:
            self._thread = threading.Thread(
                target=self._probe_all, name="p2pkv-probes", daemon=True
            )
            self._thread.start()
        self._changed.notify_all()

    # -- the thread

    def _probe_all(self) -> None:
        while (due := self._wait()) is not None:
            if self._of == "writes":
                self._refresh_ring([peer for peer, _ in due if peer])
            outcomes = self._ask([key for _, key in due])
            with self._changed:
                for (peer, key), outcome in zip(due, outcomes, strict=True):
                    self._take(peer, key, outcome)

    def _refresh_ring(self, failing: list[Member]) -> None:
        """Prefers other nodes, since a fenced one does not know that it has lost its buckets."""
        with suppress(P2PKVError):
            context = self._client._ops.context(self._timeout_s)
            self._client._driver.run(context.refresh(dict.fromkeys(failing, False)))

    def _wait(self) -> list[tuple[Peer, bytes]] | None:
        """Waits until probes are due, and returns them. Returns None once the guard is closed."""
        with self._changed:
            while not self._closed:
                now = clock.monotonic()
                if due := self._breakers.probes(now):
                    return due
                at = self._breakers.next_probe()
                self._changed.wait(None if at is None else max(0.001, (at - now) / 1e9))
            return None

    def _ask(self, keys: list[bytes]) -> Sequence[Any]:
        try:
            # A prefetch needs a reply. The shared index would answer for a node that stands still.
            with hits_only() if self._of == "hits" else nullcontext():
                return self._client.batch_exists(keys, prefetch=True, timeout=self._timeout_s)
        except BatchError as e:
            return e.results
        except P2PKVError as e:
            return [e] * len(keys)

    def _take(self, peer: Peer, key: bytes, outcome: Any) -> None:
        if not isinstance(outcome, P2PKVError) or type(outcome) is Unconfirmed:
            self._succeeded(peer, _peer(self._client.locate([key])[0]))
        elif not self._closed:
            self._breakers.probe_failed(peer, _reason(outcome), clock.monotonic())
            # A probe has more time than a lookup, so it may know more of the cause.
            state = "misses" if self._of != "writes" else "not saved"
            text = f"keys of {_name(peer)} are still {state}: {_reason(outcome)}"
            self._reminders.tell("probe", type(outcome).__name__, text)

    # -- looking, ending

    @property
    def opened_total(self) -> int:
        """The number of times that a breaker has opened."""
        return self._breakers.opened_total

    def close(self, timeout_s: float) -> bool:
        """Stops probing, and returns True if the thread ended in time."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join(timeout_s)
            return not self._thread.is_alive()
        return True


def _missing_beside(key: bytes) -> bytes:
    """Returns a key of the same bucket that nobody stores, or ``key`` if that has no hash tag.

    A probe is a lookup, and a fenced node answers for the keys that it has.
    """
    tag = ring.route(key)
    return key if tag == key else b"{%b}p2pkv-probe" % tag


def _reason(error: P2PKVError) -> str:
    return f"{type(error).__name__}: {error}"


def _peer(place: Location | None) -> Peer:
    return place.member if place is not None else None


def _name(peer: Peer) -> str:
    return "the cluster" if peer is None else str(peer)


def _sentence(peer: Peer, trouble: PeerTrouble, now: int) -> str:
    return (
        f"{_name(peer)} has not been asked for {(now - trouble.since) / 1e9:.1f} s, "
        f"{trouble.probes} probes failed since; last: {trouble.reason}"
    )


__all__ = ["TROUBLE", "NotAsked", "PeerGuard"]
