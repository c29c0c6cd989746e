"""Per-process RDMA state: one UCX context, *routes* (connections) to nodes, registered memory.

A background thread opens UCX, probes each route, registers the clients' buffers, and only then
marks the route as up. Gets and puts use TCP until then, unless the client's ``path`` is "ucx", in
which case they wait for the route. A failed transfer takes its route down, and the thread probes it
again. ``_native/rdma/ucx_move.c`` moves the bytes.

UCX fails a whole connection if one of its NICs is dead, and chooses NICs only for a whole context.
So on a host with several NICs, a route that stays down gets *spare* routes, each in a context with
a single NIC. They are tried one at a time until one comes up. Transfers fail over to that spare
while the main route is down.

A context that was opened before the process used CUDA cannot reach GPUs (``cuda_modules``). When
GPU memory is registered, the thread opens a new context, lets the transfers in flight end, and
probes the routes again from there.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import queue
import secrets
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import SystemRandom
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from p2pkv._native.library import array_of, ffi, lib
from p2pkv.clock import MILLISECOND_NS, SECOND_NS, monotonic
from p2pkv.errors import P2PKVError, TooLarge
from p2pkv.host.forks import after_fork
from p2pkv.protocol import wire
from p2pkv.transport.paths import Ability
from p2pkv.transport.rdma import cuda_modules, ucx_library
from p2pkv.transport.rdma.registrations import UcxRegistration, UcxRegistrations
from p2pkv.transport.rdma.route_health import RouteHealth
from p2pkv.transport.rdma.ucx_errors import PeerLost
from p2pkv.transport.rdma.ucx_handles import (
    pack_address,
    pack_region,
    unpack_address,
    unpack_region,
)
from p2pkv.transport.rdma.ucx_library import UcxUnavailable
from p2pkv.transport.rdma.ucx_memory import UcxContext, UcxRegion

if TYPE_CHECKING:
    from typing_extensions import Buffer

log = logging.getLogger("p2pkv.client")

PLACEHOLDER: Final = b"p2pkv-process:"
"""The prefix of the process id that ATTACH sends in its address field. It tells the id from
a UCX address."""
NEVER: Final = 1 << 62
ROUTES_MAX: Final = 16384
DRAIN_NS = 2 * SECOND_NS
"""UCX may take this long to release the memory of a transfer whose link was closed."""
LOOK_S: Final = 0.5
"""The thread looks this often for routes that native code has taken down."""
POLL_NS: Final = 20 * MILLISECOND_NS
"""Shortly after a probe starts, the thread lets UCX work for this long at a time."""

_REASONS: Final = {
    lib.P2PKV_RDMA_DOWN: "its probe has not succeeded yet",
    lib.P2PKV_RDMA_SILENT: "a transfer made no progress",
    lib.P2PKV_RDMA_LATE: "a transfer timed out",
    lib.P2PKV_RDMA_NOT_REGISTERED: "the memory is not registered",
    lib.P2PKV_RDMA_OUTSIDE: "a piece is outside the node's memory",
    lib.P2PKV_RDMA_NO_MEMORY: "this process has no memory left",
    lib.P2PKV_RDMA_SHARED_FAILURE: "the connection was closed during a transfer",
}
_REFUSALS: Final = (lib.P2PKV_RDMA_DOWN, lib.P2PKV_RDMA_NOT_REGISTERED, lib.P2PKV_RDMA_OUTSIDE)


class MoveFailed(PeerLost):
    """An RDMA transfer failed. If ``posted`` is True, a write may have been handed to the NIC, and
    may still reach the node's memory."""

    def __init__(self, peer: str, message: str, posted: bool) -> None:
        super().__init__(peer, message)
        self.posted = posted


def limits(
    deadline_ns: int, direct_only: bool = False, silence_ns: int = lib.P2PKV_RDMA_SILENCE_NS
) -> Any:
    """Returns the ``p2pkv_rdma_limits`` for one move, or for several in a row."""
    return ffi.new("p2pkv_rdma_limits *", (min(deadline_ns, NEVER), silence_ns, 0, direct_only))


def cancel(limits: Any) -> None:
    """Requests cancellation of the moves with these limits. Thread-safe."""
    limits.cancelled = 1


def reason_of(status: int) -> str:
    """Returns the status of a failed transfer or route in words."""
    return _REASONS.get(status) or ucx_library.say(status)


class Route:
    """A reference-counted RDMA connection to one node's arena, created by ``Rdma.route``. The
    constructor raises ProtocolError for a malformed ATTACHED response."""

    def __init__(self, rdma: Rdma, name: str, attached: wire.Attached, may_emulate: bool) -> None:
        self.name = name
        self.attached = attached
        self.may_emulate = may_emulate
        self.ucx_address = unpack_address(attached.address)
        self.arena = unpack_region(attached.region)
        self.size = self.arena.length
        self.native = ffi.new("p2pkv_route *", {"arena_bytes": self.size})
        self.address = int(ffi.cast("uintptr_t", self.native))
        self.health = RouteHealth(SystemRandom().random)
        self.references = 0
        self.mover: Any = None
        """The UCX worker that has, or last had, this route's link."""
        self.spares: list[Route] = []
        """Fallback routes, each over a single NIC. They stay referenced until this route closes,
        because transfers may be using them."""
        self._rdma = rdma

    @property
    def up(self) -> bool:
        """Returns True if this route or its present spare is up."""
        native = self.native
        return bool(native.up or (native.spare and native.spare.up))

    def move(self, write: bool, pieces: Buffer, limits: Any) -> None:
        """Writes or reads pieces, each three 64-bit numbers as in ``p2pkv_rdma_piece``.

        It blocks until nothing accesses their memory any more. Raises MoveFailed.
        """
        self.carry_out(lib.P2PKV_RDMA_WRITE if write else lib.P2PKV_RDMA_READ, pieces, limits)

    def carry_out(self, verb: int, pieces: Buffer, limits: Any) -> None:
        """Works like ``move``, with one of the verbs of ``rdma_api.h``."""
        if status := move_all(verb, {self: pieces}, limits)[self]:
            why = self.health.why if status == lib.P2PKV_RDMA_DOWN else ""
            raise MoveFailed(
                self.name, f"RDMA: {why or reason_of(status)}", status not in _REFUSALS
            )

    def wait(self, limits: Any) -> None:
        """Waits until the route is up, but no longer than ``limits`` allow."""
        with self._rdma.changed:
            while (
                not (self.up or limits.cancelled) and (left := limits.deadline_ns - monotonic()) > 0
            ):
                self._rdma.changed.wait(min(left, POLL_NS) / SECOND_NS)

    def retain(self) -> Route:
        """Takes one more reference, for a caller that already holds one, and returns the route."""
        with self._rdma.lock:
            self.references += 1
        return self

    def try_retain(self) -> bool:
        """Takes a reference, for someone who holds none. Returns False if the route is closed."""
        with self._rdma.lock:
            self.references += bool(self.references)
            return bool(self.references)

    def close(self) -> None:
        """Releases a reference. Its holder must not use the route any more."""
        with self._rdma.lock:
            self.references -= 1
        if not self.references:
            self._rdma.wake()


def move_all(verb: int, pieces: Mapping[Route, Buffer], limits: Any) -> dict[Route, int]:
    """Moves pieces over several routes concurrently. Returns the status of each, or 0 for
    success."""
    tables = {route: array_of(some, "p2pkv_rdma_piece[]") for route, some in pieces.items()}
    rows = [(route.native, table, len(table)) for route, table in tables.items()]
    transfers = ffi.new("p2pkv_rdma_transfer[]", rows)
    lib.p2pkv_rdma_move(transfers, len(rows), verb, limits)
    statuses = {route: transfers[i].status for i, route in enumerate(tables)}
    for route, status in statuses.items():
        if status:
            route._rdma.wake()
    return statuses


class Rdma:
    """A process's RDMA state, created by ``rdma_of``. Thread-safe.

    If ``main`` is given, this is a secondary instance that is restricted to one NIC, and holds the
    fallback (*spare*) routes for ``main``.
    """

    def __init__(self, options: Mapping[str, str], main: Rdma | None = None) -> None:
        name = pack_address(PLACEHOLDER + secrets.token_bytes(16))
        self.introduction = wire.Attach(name, pack_region(1, 1, 1, [b"\0"]))
        """The body of an ATTACH. It gives nodes no access to this process."""
        # Reentrant, because a finalizer may close a client while its thread holds the lock.
        self.lock = threading.RLock()
        self.changed = threading.Condition()
        """This is notified when a route has come up, or memory was registered."""
        self._options = dict(options)
        self._pid = os.getpid()
        self._main = main
        self._of_device: dict[str, Rdma] = {}
        self._opening = threading.Lock()
        self._context: UcxContext | None = None
        self._mover: Any = None
        self._old_movers: list[Any] = []
        """The UCX workers of a replaced context. They are destroyed with the last route, because
        until then a thread may be about to lock one."""
        self._reopened: list[Route] = []
        """The routes that were up when their context was replaced, until their probes end."""
        self._routes: dict[tuple[bytes, bytes, bool], Route] = {}
        self._registrations: UcxRegistrations = (
            main._registrations if main else UcxRegistrations(self._await_registration)
        )
        self._past = {"direct_bytes": 0, "copied_bytes": 0, "fallbacks": 0}
        """The counts of the routes that were closed."""
        self._thread: threading.Thread | None = None
        self._woken: queue.SimpleQueue[None] = queue.SimpleQueue()
        """Wakes the background thread. Unlike Event, SimpleQueue is reentrant, so finalizers can
        use it safely."""
        self._exiting = False

    def context(self) -> UcxContext:
        """Returns the context, which the first call opens. Raises UcxUnavailable."""
        with self._opening:
            if self._context is None:
                self._context = UcxContext(self._options)
            return self._context

    def route(self, name: str, attached: wire.Attached, may_emulate: bool = False) -> Route:
        """Returns a reference to the route to a node's arena. Raises ProtocolError or TooLarge.

        The route never comes up without RDMA hardware, unless it ``may_emulate``.
        """
        key = attached.address, attached.region, may_emulate
        with self.lock:
            if key not in self._routes:
                if len(self._routes) >= ROUTES_MAX:
                    raise TooLarge(f"this process has {ROUTES_MAX} routes for RDMA already")
                self._routes[key] = Route(self, name, attached, may_emulate)
            route = self._routes[key].retain()
            if self._thread is None and not self._exiting:
                self._thread = threading.Thread(target=self._run, name="p2pkv-probes", daemon=True)
                self._thread.start()
        self.wake()
        return route

    def register(
        self, address: int, length: int, device: str = "host", writable: bool = True
    ) -> UcxRegistration:
        """Requests RDMA registration of this memory, and returns a handle. The memory must stay
        valid until the handle is closed.

        The background thread performs the registration, once RDMA is known to work. In the calling
        thread, an interrupt could leak the registered region.
        """
        registration = self._registrations.add((address, length, device), writable)
        self.wake()
        return registration

    def _await_registration(self, registration: UcxRegistration) -> None:
        if asyncio._get_running_loop() is not None:
            return
        with self.changed:
            while (
                registration.references
                and not (registration.ready or registration.error)
                and self._works
            ):
                self.changed.wait(POLL_NS / SECOND_NS)

    @property
    def _works(self) -> bool:
        is_up = any(route.native.up for route in list(self._routes.values()))
        return not self._exiting and os.getpid() == self._pid and (is_up or bool(self._reopened))

    def unregister(self, region: UcxRegion) -> None:
        """Unregisters a region of the context now, or as soon as no transfer uses it."""
        self._registrations.free(region)

    def metrics(self) -> dict[str, int]:
        """Returns the counts of all routes, and how many are up and down."""
        with self.lock:
            routes, counts = list(self._routes.values()), dict(self._past)
        for route in routes:
            _add_counts(counts, route)
        up = [route.up for route in routes if route.references]
        return counts | {"routes_up": sum(up), "routes_down": len(up) - sum(up)}

    def fallbacks(self) -> dict[str, str]:
        """Returns the nodes that TCP reaches because their routes have failed, and why."""
        with self.lock:
            routes = [route for route in self._routes.values() if route.references]
        return {route.name: why for route in routes if (why := route.health.why) and not route.up}

    def wake(self) -> None:
        if self._woken.empty():
            self._woken.put(None)

    def stop(self) -> None:
        """Stops the thread, so that it is not inside UCX when the process exits."""
        self._exiting = True
        self.wake()
        for spare in list(self._of_device.values()):
            spare.stop()
        if (thread := self._thread) is not None:
            thread.join(DRAIN_NS / SECOND_NS)

    # -- the thread

    def _run(self) -> None:
        while not self._exiting:
            self._registrations.free_withdrawn()
            if self._close_unused():
                return
            with self.lock:
                routes = list(self._routes.values())
            self._reach_gpus(routes)
            for route in routes:
                self._maintain(route)
                self._maintain_spares(route)
            now = monotonic()
            self._reopened = [route for route in self._reopened if self._is_reopening(route, now)]
            hurry = self._mover is not None and any(r.health.is_young(now) for r in routes)
            if not hurry:
                with suppress(queue.Empty):
                    self._woken.get(timeout=POLL_NS / SECOND_NS if self._reopened else LOOK_S)
            if self._mover is not None:
                _ucx().p2pkv_ucx_mover_poll(self._mover, POLL_NS if hurry else 0)
            for mover in self._old_movers:
                _ucx().p2pkv_ucx_mover_poll(mover, 0)

    def _close_unused(self) -> bool:
        """Closes unreferenced routes. Returns True if no route is left, so the background thread
        should exit.

        The UCX worker is destroyed with the last route, because Soft-RoCE frees queue pairs only
        then.
        """
        with self.lock:
            for key, route in list(self._routes.items()):
                if route.references:
                    continue
                _close_spares(route, self._past)
                if not route.native.link or not _ucx().p2pkv_ucx_route_close(
                    route.mover, route.address
                ):
                    _add_counts(self._past, self._routes.pop(key))
            if self._routes:
                return False
            mover, self._mover, self._reopened = self._mover, None, []
        while self._old_movers:
            _ucx().p2pkv_ucx_mover_close(self._old_movers.pop())
        if mover is not None and _ucx().p2pkv_ucx_mover_close(mover):
            self._abandon_mover()
        self._registrations.free_withdrawn()
        with self.lock:
            if not self._routes:
                self._thread = None
            return not self._routes

    def _reach_gpus(self, routes: list[Route]) -> None:
        """Replaces a context that predates CUDA, once GPU memory waits to be registered."""
        old, registrations = self._context, self._registrations.all()
        if not (old and old.predates_cuda and any(each.is_on_gpu for each in registrations)):
            return
        if (new := self._context_with_cuda(old)) is None:
            old.predates_cuda = False  # The registration fails, and warns with the reason.
            return
        self._reopened = [route for route in routes if route.health.is_up]
        with self._opening:
            self._context = new
        self._old_movers += [] if self._mover is None else [self._mover]
        self._mover = None
        for registration in self._registrations.all():
            registration.unregister(old)
        log.info("UCX was opened again, now that this process uses CUDA")

    def _is_reopening(self, route: Route, now: int) -> bool:
        is_draining = route.health.is_up and route.native.link and route.mover != self._mover
        return bool(is_draining) or route.health.is_young(now)

    def _context_with_cuda(self, old: UcxContext) -> UcxContext | None:
        """Returns a new context that can register GPU memory, or None if there can be none."""
        cuda_modules.load()
        new = None
        try:
            new = UcxContext(self._options)
            if ucx_library.reaches_gpus(new.transports):
                old.regions.mirror_in(new.regions)  # The memory of a node in this process
                return new
        except P2PKVError as e:
            log.warning(
                "UCX cannot be opened again for CUDA, so GPU data passes through host memory; "
                "initialize CUDA before the first call to p2pkv, or set UCX_MODULES=all: %s",
                e,
            )
        if new is not None:
            new.close()
        return None

    def _maintain(self, route: Route) -> None:
        """Moves a route one step towards being up, and logs what has changed."""
        health = route.health
        if route.native.link and route.mover in self._old_movers:
            if _ucx().p2pkv_ucx_route_close(route.mover, route.address):
                self._report(route, not health.is_up and health.unanswered(monotonic()))
                return
            health.closed()
        elif self._mover is not None:
            ucx = _ucx()
            state = ucx.p2pkv_ucx_route_state(self._mover, route.address, False)
            if state == ucx.P2PKV_UCX_ROUTE_FROZEN:
                self._abandon_mover()
            elif state == ucx.P2PKV_UCX_ROUTE_PROVEN:
                self._bring_up(route)
                return
            elif state == ucx.P2PKV_UCX_ROUTE_PROBED:
                self._report(route, health.unanswered(monotonic()))
                return
        if health.has_link:
            self._report(route, health.failed(reason_of(route.native.status), monotonic()))
        if route.references and health.is_due(monotonic()):
            self._probe(route)

    def _maintain_spares(self, route: Route) -> None:
        """Fails a route that is down over to a working single-NIC spare route. If there is none,
        opens a spare on the next NIC."""
        if route.up or not (route.references and route.health.why and self._context):
            return
        if spare := next((spare for spare in route.spares if spare.up), None):
            route.native.spare = spare.native
            log.info("%s: RDMA is in use again, over one NIC", route.name)
            return
        devices, now = ucx_library.devices_of(self._context.transports), monotonic()
        last = (route.spares or [route])[-1].health
        if len(route.spares) < len(devices) > 1 and last.why and not last.is_young(now):
            device = devices[len(route.spares)]
            if device not in self._of_device:
                self._of_device[device] = Rdma(self._options | {"NET_DEVICES": device}, self)
            route.spares.append(self._of_device[device].route(route.name, route.attached))

    def _abandon_mover(self) -> None:
        """Permanently abandons a UCX worker (the *mover*) that failed to release a transfer's
        memory. It may have revoked registrations, so all buffers are registered again later."""
        log.error("UCX did not release a transfer's memory, so its UCX worker is abandoned")
        self._mover = None
        for registration in self._registrations.all():
            registration.unregister()

    def _probe(self, route: Route) -> None:
        try:
            context = self.context()
            if not (context.has_rdma or route.may_emulate):
                raise UcxUnavailable("UCX has no RDMA transport here; see `p2pkv doctor`")
            if self._mover is None:
                self._mover = ucx_library.opened(
                    _ucx().p2pkv_ucx_mover_open, context.native, DRAIN_NS
                )
        except UcxUnavailable as e:
            self._report(route, route.health.failed(str(e), monotonic(), for_long=True))
            return
        address, length, chunk, ends, keys = route.arena
        _ucx().p2pkv_ucx_route_probe(
            self._mover,
            route.address,
            route.ucx_address,
            address,
            length,
            chunk,
            keys,
            list(ends),
            len(ends),
        )
        route.mover = self._mover
        route.health.probed(monotonic())

    def _bring_up(self, route: Route) -> None:
        """Marks a successfully probed route as up. Pending buffers are registered first, so that
        even the first transfers are zero-copy."""
        for registration in self._registrations.all():
            registration.register(self.context())
        if not route.health.is_up:
            _ucx().p2pkv_ucx_route_state(self._mover, route.address, True)
            if route.health.came_up(monotonic()) and self._main is None:
                log.info("%s: RDMA is in use again", route.name)
        with self.changed:
            self.changed.notify_all()

    def _report(self, route: Route, is_news: bool) -> None:
        if is_news and route.references and self._main is None:
            log.warning(
                "%s: RDMA is suspended until a probe succeeds, so transfers use TCP (unless path = "
                "'ucx'): %s",
                route.name,
                route.health.why,
            )


def _ucx() -> Any:
    return ucx_library.extension()[1]


def _add_counts(counts: dict[str, int], route: Route) -> None:
    counts["fallbacks"] += route.health.fallbacks
    for each in (route, *route.spares):
        _add_bytes(counts, each)


def _add_bytes(counts: dict[str, int], route: Route) -> None:
    counts["direct_bytes"] += route.native.direct_bytes
    counts["copied_bytes"] += route.native.copied_bytes


def _close_spares(route: Route, counts: dict[str, int]) -> None:
    route.native.spare = ffi.NULL
    while route.spares:
        _add_bytes(counts, route.spares[-1])
        route.spares.pop().close()


_all: dict[frozenset[tuple[str, str]], Rdma] = {}


def rdma_of(options: Mapping[str, str]) -> Rdma:
    """Returns the process-wide ``Rdma`` for these UCX options, without loading UCX."""
    key = frozenset(options.items())
    return _all.get(key) or _all.setdefault(key, Rdma(options))


def metrics_of(rdma: Rdma | None) -> dict[str, int]:
    """Returns the metrics under the names that users see. Without RDMA they are all 0."""
    counts = rdma.metrics() if rdma else {}
    gauges = {f"rdma_{name}": counts.get(name, 0) for name in ("routes_up", "routes_down")}
    counters = ("fallbacks", "direct_bytes", "copied_bytes")
    return gauges | {f"rdma_{name}_total": counts.get(name, 0) for name in counters}


@atexit.register
def _stop_all() -> None:
    for rdma in list(_all.values()):
        rdma.stop()


# A child must leave its parent's queue pairs and regions alone.
after_fork(_all.clear)


class RdmaUse(NamedTuple):
    """How one client, or one node's driver, uses the process's RDMA."""

    rdma: Rdma
    may_emulate: bool
    """True if UCX is wanted even where it has to emulate RDMA over TCP."""

    @classmethod
    def of(cls, wanted: str, devices: Sequence[str]) -> RdmaUse | None:
        """Returns the RDMA setup for a client's ``path`` or a node's ``ucx`` setting, or None if
        that setting does not use UCX on this host."""
        forced = wanted in ("ucx", "on")
        if forced or (wanted == "auto" and ucx_library.rdma_devices()):
            return cls(rdma_of(ucx_library.options_for(wanted, devices)), forced)
        return None

    def suits(self, there: Ability) -> bool:
        """Returns whether a node with this ability is to be reached by UCX."""
        return there >= (Ability.TCP if self.may_emulate else Ability.RDMA)
