"""A RoCE fabric within one guest: adapters, each with a cable to a switch that can fail.

The switch is a network namespace that routes, and a cable is a pair of veth devices. Soft-RoCE
works only in the first namespace, so the addresses of all adapters are local there. A routing rule
sends their packets through the switch all the same. TCP stays on the loopback device, so it goes on
when a cable fails.
"""

from __future__ import annotations

import json
import re
import socket
import subprocess
import time
from pathlib import Path

ADAPTERS = ("client0", "client1", "node0", "node1")
DATAGRAM_BYTES = 4000
"""Two such datagrams and their headers exceed what ``block`` lets through."""
COUNTER_LAG_S = 0.02
"""The kernel serves an adapter's counters from a cache that is up to 10 ms old."""
NODES_ADDRESS = "10.7.0.1"
"""The nodes' TCP ports are on no adapter, and not on loopback, where a node opens no device."""


def _run(*command: str, lines: list[str] | None = None) -> str:
    text = None if lines is None else "\n".join([*lines, ""])
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout


def _ip(lines: list[str], *options: str) -> None:
    _run("ip", *options, "-batch", "-", lines=lines)


def _subnet(adapter: str) -> str:
    return f"10.8.{ADAPTERS.index(adapter)}"


def build() -> None:
    """Makes the adapters and the switch. They last until the guest ends."""
    Path("/proc/sys/net/ipv4/conf/all/accept_local").write_text("1")
    Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1")
    here = ["netns add switch", "rule add pref 100 lookup local", "rule del pref 0"]
    here.append(f"address add {NODES_ADDRESS}/32 dev lo")
    switch = []
    for number, name in enumerate(ADAPTERS):
        net = _subnet(name)
        here += [
            f"link add {name} mtu 4200 type veth peer name {name} mtu 4200 netns switch",
            f"address add {net}.1/24 dev {name}",
            f"link set {name} up",
            f"route add 10.8.0.0/16 via {net}.254 dev {name} metric {number + 1}",
            f"rule add pref 9 to {net}.1 oif {name} lookup local",
            f"rule add pref 10 oif {name} lookup main",
        ]
        switch += [f"address add {net}.254/24 dev {name}", f"link set {name} up"]
    _ip(here)
    _ip(switch, "-n", "switch")
    _run("ip", "netns", "exec", "switch", "sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    for name in ADAPTERS:
        _run("rdma", "link", "add", name, "type", "rxe", "netdev", name)


# -- faults


def cut(adapter: str) -> None:
    """Drops all packets to and from the adapter. Its port stays active, so nobody is told."""
    rules = [f"rule add pref 5 {end} {_subnet(adapter)}.1 blackhole" for end in ("from", "to")]
    _ip(rules, "-n", "switch")


def reconnect(adapter: str) -> None:
    """Ends a cut, much faster than ``mend``."""
    rules = [f"rule del pref 5 {end} {_subnet(adapter)}.1 blackhole" for end in ("from", "to")]
    _ip(rules, "-n", "switch")


def unplug(adapter: str) -> None:
    """Takes the adapter's port down, as a pulled cable does."""
    _ip([f"link set {adapter} down"], "-n", "switch")


def stall(adapter: str, after_bytes: int) -> None:
    """Lets this many more bytes reach the adapter, and then keeps its packets in the switch."""
    _shape(adapter, "add", f"rate 80bit burst {after_bytes}")


def block(adapter: str) -> None:
    """Keeps all further packets for the adapter in the switch."""
    stall(adapter, 2 * DATAGRAM_BYTES)
    _send_datagram(adapter, DATAGRAM_BYTES)
    _send_datagram(adapter, DATAGRAM_BYTES)


def held_bytes(adapter: str) -> int:
    """Returns the bytes that the switch keeps back from a stalled adapter."""
    shown = _run("tc", "-n", "switch", "-s", "-j", "qdisc", "show", "dev", adapter)
    return json.loads(shown)[0]["backlog"]


def release(adapter: str) -> None:
    """Ends a stall, and returns when the packets that were kept have been delivered late."""
    _shape(adapter, "change", "rate 10gbit burst 16m")
    while held_bytes(adapter):  # The queue notices its new rate only when a packet arrives.
        _send_datagram(adapter, 0)
    time.sleep(COUNTER_LAG_S)


def _send_datagram(adapter: str, size: int) -> None:
    other = next(name for name in ADAPTERS if name != adapter)
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, other.encode())
        sender.sendto(bytes(size), (f"{_subnet(adapter)}.1", 9))


def _shape(adapter: str, verb: str, rate: str) -> None:
    _run("tc", *f"-n switch qdisc {verb} dev {adapter} root tbf {rate} limit 64m".split())


def mend() -> None:
    """Ends all faults. Packets that a stall has kept are lost."""
    cuts = len(re.findall("blackhole", _run("ip", "-n", "switch", "rule")))
    _ip(["rule del pref 5"] * cuts + [f"link set {name} up" for name in ADAPTERS], "-n", "switch")
    stalled = re.findall(r"qdisc tbf \S+ dev (\w+)", _run("tc", "-n", "switch", "qdisc"))
    for name in stalled:
        _run("tc", "-n", "switch", "qdisc", "del", "dev", name, "root")


# -- what the kernel counts


def packets(adapter: str) -> int:
    """Returns the RDMA packets that the adapter has sent and received."""
    time.sleep(COUNTER_LAG_S)
    counters = Path(f"/sys/class/infiniband/{adapter}/ports/1/hw_counters")
    return sum(int((counters / name).read_text()) for name in ("sent_pkts", "rcvd_pkts"))


def cable_bytes(adapter: str) -> int:
    """Returns the bytes that have crossed the adapter's cable, in both directions."""
    counters = Path(f"/sys/class/net/{adapter}/statistics")
    return sum(int((counters / name).read_text()) for name in ("tx_bytes", "rx_bytes"))


def socket_bytes() -> int:
    """Returns the bytes that all sockets of the guest have sent."""
    return int(Path("/sys/class/net/lo/statistics/tx_bytes").read_text())


def resources(kind: str, adapter: str) -> int:
    """Returns how many queue pairs ("qp") or memory regions ("mr") programs have on the adapter."""
    shown = json.loads(_run("rdma", "-j", "resource", "show", kind) or "[]")
    return sum(each["ifname"] == adapter and each.get("type") != "GSI" for each in shown)


def locked_bytes(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"VmPin:\s*(\d+) kB", status)[0]) << 10
