"""Checks whether clients can use the shared memory of this host's nodes, for ``p2pkv doctor``."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress

from p2pkv import clock
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.calls.operations.routing import Router
from p2pkv.commands.checks import DoctorCheck
from p2pkv.config import ClientConfig, replace
from p2pkv.errors import P2PKVError
from p2pkv.protocol.requests import Exchange, Operation, Request
from p2pkv.protocol.wire import Empty, Kind, Welcome
from p2pkv.server.monitoring.polling import AT_ONCE
from p2pkv.transport.shared_memory import is_on_this_host, mapped, why_not_mapped

NO_INDEX = (
    "every read needs a request to the node, and GPU tensors are staged through pinned memory"
)


def shared_memory_checks(config: ClientConfig, welcomes: Sequence[Welcome]) -> list[DoctorCheck]:
    """Returns a shared memory check for each local node in ``welcomes``. It writes no values."""
    checks = (check_of(welcome, config.path, config.key_file) for welcome in welcomes)
    return sorted(filter(None, checks), key=lambda check: check.check)


def check_of(welcome: Welcome, path: str, key_file: str = "") -> DoctorCheck | None:
    """Checks that a client with the transport setting ``path`` can map a node's memory and index.

    Returns None for a node on another host.
    """
    name, arena = f"shm {welcome.member}", mapped(welcome, key_file)
    if arena is None and not is_on_this_host(welcome):
        return None
    if path != "auto":
        return DoctorCheck(
            name, "note", "not used", f"path = {path!r} disables shared memory: set it to 'auto'"
        )
    if arena is None:
        return DoctorCheck(name, "note", "not used", why_not_mapped(welcome, key_file))
    if welcome.index is None:
        return DoctorCheck(name, "note", NO_INDEX, "the node runs with published_index = false")
    if arena.index is None:
        return DoctorCheck(
            name, "note", NO_INDEX, f"its index is not used, because {arena.index_error}"
        )
    return DoctorCheck(name, "ok", "its memory and its index can be mapped")


class _Listener(Router):
    """Records every Welcome (handshake response). A plain Router keeps only its known ring's."""

    def __init__(self) -> None:
        super().__init__()
        self.all_welcomes: list[Welcome] = []

    def welcomed(self, welcome: Welcome) -> None:
        self.all_welcomes.append(welcome)


def welcomes_of(config: ClientConfig, endpoints: Sequence[str]) -> list[Welcome]:
    """Opens a session with each node, and returns their handshake responses.

    Unresponsive nodes are skipped, because other checks report them.
    """

    def greet() -> Operation[None]:
        for start in range(0, len(endpoints), AT_ONCE):
            pings = [Request(to, Kind.PING, Empty()) for to in endpoints[start : start + AT_ONCE]]
            yield Exchange(pings, clock.monotonic() + clock.seconds(config.timeout_s))

    if not endpoints:
        return []
    router = _Listener()
    with closing(SocketDriver(replace(config, path="zmq"), router)) as driver, suppress(P2PKVError):
        driver.run(greet())
    return list({welcome.member: welcome for welcome in router.all_welcomes}.values())
