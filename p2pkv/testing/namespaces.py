"""Emulates hosts with unreliable links on one machine, using network namespaces and a router.

Each host has one address and its own ``/dev/shm``. Packets are dropped or rejected in the router,
so that a sender learns no more than on a real network. The calling process has two addresses, one
for etcd and one for clients, and must run in its own network namespace (see ``isolation.py``).
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Self

from p2pkv.errors import ConfigError
from p2pkv.testing import isolation
from p2pkv.testing.isolation import SCRATCH, why_not

NET = "198.18.0"
"""This network is among the addresses that RFC 2544 sets aside for tests."""
MACHINES_MAX = 200
_FIRST_MACHINE = 10
_COMMAND_TIMEOUT_S = 20.0
_HOLD = f"""
ip link set lo up
cd {SCRATCH}
mount -t tmpfs shm /dev/shm
mkdir {SCRATCH}
mount --no-canonicalize --bind . {SCRATCH}
echo ready
exec cat
"""
_CHAIN = "ip faults links"

Link = tuple[str, str]
"""One direction: the sender and the receiver."""


class Namespaces:
    """A network of hosts. A context manager.

    with Namespaces() as network:
        a, b = network.add("a"), network.add("b")
        subprocess.Popen([*network.prefix("a"), "program"])
        network.cut(a, b)
    """

    client_address = f"{NET}.1"
    """The address from which this process's clients connect."""
    etcd_address = f"{NET}.2"
    """The address of this process on which etcd listens."""

    def __init__(self) -> None:
        self._hosts: dict[str, int] = {}
        """For each host, the PID of the process that keeps its namespaces alive."""
        self._slow: set[str] = set()
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        if not isolation.inside():
            raise ConfigError(
                why_not()
                or "hosts are not made on the machine's own network: start this program by "
                f"`python -m {isolation.__name__} COMMAND`"
            )
        try:
            self._open()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *reason: object) -> None:
        self.close()

    def close(self) -> None:
        """Removes all namespaces. Processes still running on the hosts lose their network."""
        self._stack.close()

    def add(self, name: str) -> str:
        """Creates a new host, and returns its address."""
        if len(self._hosts) >= MACHINES_MAX:
            raise ConfigError(f"machines = {len(self._hosts) + 1}: must be at most {MACHINES_MAX}")
        self._hosts[name] = self._hold()
        self._plug(self._hosts[name], self.address(name))
        return self.address(name)

    def address(self, name: str) -> str:
        return f"{NET}.{_FIRST_MACHINE + list(self._hosts).index(name)}"

    def prefix(self, name: str) -> tuple[str, ...]:
        """Returns what to put before a command so that it runs on this host."""
        return ("nsenter", f"--target={self._hosts[name]}", "--net", "--mount", "--wd=.")

    # -- faults

    def cut(self, sender: str, receiver: str) -> None:
        """Silently drops all packets from one address to another."""
        self.drop([(sender, receiver)])

    def drop(self, links: Iterable[Link]) -> None:
        """Cuts all these links in the same instant."""
        self._filter(links, "drop")

    def reset(self, links: Iterable[Link]) -> None:
        """Rejects all packets on these links, which resets connections and refuses new ones."""
        self._filter(links, "ip protocol tcp reject with tcp reset", "reject")

    def slow(self, name: str, bits_per_s: int, burst_bytes: int = 16 << 10) -> None:
        """Limits a host's bandwidth both ways, dropping packets that would queue for over 0.2 s."""
        self._slow.add(name)
        self._shape(name, "replace", f"tbf rate {bits_per_s}bit burst {burst_bytes} latency 200ms")

    def heal(self) -> None:
        """Ends all faults."""
        _run(self._router, f"nft flush chain {_CHAIN}")
        while self._slow:
            self._shape(self._slow.pop(), "del")

    def _filter(self, links: Iterable[Link], *verdicts: str) -> None:
        if pairs := ", ".join(f"{sender} . {receiver}" for sender, receiver in links):
            rule = f"add rule {_CHAIN} ip saddr . ip daddr {{ {pairs} }}"
            _run(self._router, f"nft '{'; '.join(f'{rule} {v}' for v in verdicts)}'")

    def _shape(self, name: str, act: str, how: str = "") -> None:
        host = self._hosts[name]
        _run(self._router, f"tc qdisc {act} dev to{host} root {how}")
        _run(host, f"tc qdisc {act} dev eth0 root {how}")

    # -- building

    def _open(self) -> None:
        self._router = self._hold()
        _run(
            self._router,
            "echo 1 >/proc/sys/net/ipv4/ip_forward",
            "nft add table ip faults",
            f"nft 'add chain {_CHAIN} {{ type filter hook forward priority 0; }}'",
        )
        self._plug(os.getpid(), self.client_address, self.etcd_address)
        # Delete eth0 explicitly. The kernel would remove it with the router's namespace, but too
        # late for the next Namespaces instance, which reuses the interface name.
        self._stack.callback(_run, os.getpid(), "ip link del eth0")

    def _hold(self) -> int:
        """Creates network and mount namespaces, and returns the PID that keeps them alive."""
        holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "sh", "-ec", _HOLD],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._stack.enter_context(holder)
        self._stack.callback(holder.kill)
        assert holder.stdout is not None
        if (line := holder.stdout.readline().strip()) != "ready":
            raise ConfigError(f"a host cannot be made: {line}")
        return holder.pid

    def _plug(self, pid: int, *addresses: str) -> None:
        """Connects a process's network namespace to the router with a veth pair."""
        _run(
            self._router,
            f"ip link add to{pid} up type veth peer name eth0 netns {pid}",
            f"ip addr add {NET}.254/32 dev to{pid}",
            *(f"ip route add {address} dev to{pid}" for address in addresses),
        )
        _run(
            pid,
            "ip link set eth0 up",
            *(f"ip addr add {address}/32 dev eth0" for address in addresses),
            f"ip route add default via {NET}.254 dev eth0 onlink src {addresses[0]}",
        )


def _run(pid: int, *commands: str) -> None:
    """Runs shell commands in the network namespace of process ``pid``."""
    script = "; ".join(commands)
    done = subprocess.run(
        ["nsenter", f"--target={pid}", "--net", "sh", "-ec", script],
        capture_output=True,
        text=True,
        timeout=_COMMAND_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise ConfigError(f"{script}: {done.stderr.strip() or done.returncode}")
