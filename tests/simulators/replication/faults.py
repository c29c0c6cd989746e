"""Random fault injection for the simulator."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from p2pkv.clock import MILLISECOND_NS
from simulators.replication.orderly_stop import OrderlyStop
from simulators.replication.world import CONTROL_MESSAGES, REPLIES, REQUESTS, WAYS, Wire

if TYPE_CHECKING:
    from p2pkv.cluster.metadata.records import Versioned
    from simulators.replication.node import SimNode, Surroundings

WEIGHTS = {
    "partition": 5,
    "bridge": 1,
    "one_way": 3,
    "etcd_cut": 4,
    "etcd_down": 1,
    "pause": 5,
    "crash": 4,
    "rumour": 4,
    "drain": 2,
    "link": 5,
    "restore": 1,
    "empty": 1,
    "stall": 2,
    "restart": 0,
}


class Faults:
    """Injects random faults from ``begin`` until ``heal``."""

    def __init__(self, around: Surroundings, nodes: list[SimNode]) -> None:
        self.around = around
        self.world = around.world
        self.nodes = nodes
        self.healed = False
        self._outages_ended = 0
        self._stops: list[OrderlyStop] = []
        self.weights = dict(WEIGHTS)
        if around.plan.ambushes:
            around.etcd.on_record.append(self._inject_on_change)

    def begin(self) -> None:
        gap = self.world.rng.expovariate(1.0) * self.around.plan.fault_gap_ns
        self.world.after(gap, self._go_on)

    def _go_on(self) -> None:
        if not self.healed:
            self.strike(*self.world.rng.choices(list(self.weights), list(self.weights.values())))
            self.begin()

    def _inject_on_change(self, bucket: int, old: Versioned | None, new: Versioned) -> None:
        """Injects a fault while some nodes have seen a new record, and others have not."""
        rng = self.world.rng
        kind = rng.choice(["restore", "empty", "etcd_cut", "pause", "rumour"])
        if old and old.record.in_sync != new.record.in_sync and rng.random() < 0.2:
            self.world.after(self.around.network.delay_ns() + 5 * MILLISECOND_NS, self.strike, kind)

    def strike(self, kind: str) -> None:
        if self.healed or not self.weights[kind]:
            return
        rng = self.world.rng
        duration = rng.choice([60, 200, 500, 1200]) * rng.uniform(0.5, 1.5) * MILLISECOND_NS
        if rng.random() < 0.3 and not self.around.etcd.down:
            self.around.etcd.back_up()
        getattr(self, f"_{kind}")(duration)

    def heal(self) -> None:
        self.healed = True
        around = self.around
        around.network.calm()
        around.etcd.cut.clear()
        around.etcd.down = False
        self.world.note("all is well again")
        for stop in self._stops:
            stop.finish()
        for node in self.nodes:
            if node.paused:
                node.paused_until = self.world.now
                node.wake()
            around.etcd.drain(node.name, False)
            node.boot()

    # -- the network

    def _cut(self, pairs: set[tuple[int, int]], duration: float) -> None:
        self.world.note("cut", sorted(pairs), "for", int(duration) // MILLISECOND_NS, "ms")
        network = self.around.network
        wires = {(a, b, way) for a, b in pairs for way in WAYS}
        network.part(wires)
        self.world.after(duration, network.mend, wires)

    def part(self, left: set[int], right: set[int]) -> None:
        """Cuts all links between two groups of nodes, until ``heal``."""
        self.world.note("cut", sorted(left), "from", sorted(right))
        pairs = self._pairs(left, right) | self._pairs(right, left)
        self.around.network.part({(a, b, way) for a, b in pairs for way in WAYS})

    def break_link(self, one: SimNode, other: SimNode) -> set[Wire]:
        """Breaks the link between two nodes in a random way, and returns the cut connections.

        The fault affects one or both directions, and one or all connection types. It either drops
        messages silently or also refuses connections, which makes the peer appear dead.
        """
        rng = self.world.rng
        ends = rng.sample([(one, other), (other, one)], rng.choice([1, 2]))
        channels = rng.choice([WAYS, WAYS, (CONTROL_MESSAGES,), (REQUESTS,), (REPLIES,)])
        wires = {(a.number, b.number, way) for a, b in ends for way in channels}
        self.world.note("cut", sorted(wires))
        self.around.network.part(wires)
        if rng.random() < 0.3:
            for a, b in ends:
                if a.life is not None:
                    self.world.note(a.name, "refuses", b.name)
                    b.receive("hear_of_death", a.life.me)
        return wires

    def _link(self, duration: float) -> None:
        wires = self.break_link(*self.world.rng.sample(self.nodes, 2))
        self.world.after(duration, self.around.network.mend, wires)

    def _stall(self, duration: float) -> None:
        """Drops one node's responses so that logs fill up, and injects false death reports."""
        rng, network = self.world.rng, self.around.network
        mute = rng.randrange(len(self.nodes))
        wires = {(mute, other.number, REPLIES) for other in self.nodes}
        self.world.note("cut", sorted(wires))
        network.part(wires)
        self.world.after(duration, network.mend, wires)
        for _ in range(3):
            self.world.after(rng.random() * duration / 2, self.strike, "rumour")

    def _pairs(self, left: set[int], right: set[int]) -> set[tuple[int, int]]:
        return {(a, b) for a in left for b in right if a != b}

    def _group(self) -> set[int]:
        return {n for n in range(len(self.nodes)) if self.world.rng.random() < 0.4}

    def _partition(self, duration: float) -> None:
        group = self._group()
        rest = set(range(len(self.nodes))) - group
        self._cut(self._pairs(group, rest) | self._pairs(rest, group), duration)

    def _bridge(self, duration: float) -> None:
        """Splits the nodes into two halves bridged by one node."""
        numbers = list(range(len(self.nodes)))
        self.world.rng.shuffle(numbers)
        left, right = set(numbers[:2]), set(numbers[2:4])
        self._cut(self._pairs(left, right) | self._pairs(right, left), duration)

    def _one_way(self, duration: float) -> None:
        group = self._group()
        self._cut(self._pairs(group, set(range(len(self.nodes))) - group), duration)

    # -- etcd

    def _etcd_cut(self, duration: float) -> None:
        number = self.world.rng.randrange(len(self.nodes))
        cut = self.around.etcd.cut
        if number not in cut:
            self.world.note("no etcd for", number)
            cut.add(number)
            self.world.after(duration, cut.discard, number)

    def _etcd_down(self, duration: float) -> None:
        etcd = self.around.etcd
        if not etcd.down:
            self.world.note("etcd down")
            etcd.down = True
            self.world.after(duration, self._etcd_up, self._outages_ended)

    def _etcd_up(self, outage: int) -> None:
        # Otherwise this timer is stale, and would end a later outage early.
        if outage == self._outages_ended:
            self.end_outage()

    def end_outage(self) -> None:
        self._outages_ended += 1
        self.around.etcd.down = False

    def _restore(self, duration: float) -> None:
        """Stops etcd, and restarts it from an older backup."""
        self._replace(duration, empty=False)

    def _empty(self, duration: float) -> None:
        self._replace(duration, empty=True)

    def _replace(self, duration: float, empty: bool) -> None:
        etcd = self.around.etcd
        if self._stops and not any(node.life for node in self.nodes):
            return  # All nodes have stopped, so none could restore the lost records.
        if not etcd.down and etcd.is_whole:
            self.world.note("etcd loses its data; empty:", empty)
            etcd.replace(empty)
            self._etcd_down(duration * self.world.rng.choice([0.1, 1]))

    # -- nodes

    def _pause(self, duration: float) -> None:
        self.world.rng.choice(self.nodes).pause(duration)

    def _crash(self, duration: float) -> None:
        node = self.world.rng.choice(self.nodes)
        life = node.life
        if life is None or not self.is_remembered_without(node):
            return
        node.crash()
        self.world.after(duration, node.boot)
        for other in self.nodes:
            if other is not node and self.world.rng.random() < 0.7:
                delay = self.world.rng.uniform(5, 150) * MILLISECOND_NS
                self.world.after(delay, other.receive, "hear_of_death", life.me)

    def _restart(self, duration: float) -> None:
        """Restarts one or all nodes gracefully. The downtime may exceed the announced timeout."""
        rng = self.world.rng
        chosen = self.nodes if rng.random() < 0.15 else [rng.choice(self.nodes)]
        for node in chosen:
            if node.life is not None and not node.paused:
                timeout_ns = rng.choice([200, 2000]) * MILLISECOND_NS
                may_stop = partial(self.is_remembered_without, node)
                stop = OrderlyStop(node.life, duration * rng.uniform(0.5, 2), timeout_ns, may_stop)
                self._stops.append(stop)
                rng.choice([stop.prepare, stop.prepare, stop.finish])()

    def is_remembered_without(self, node: SimNode) -> bool:
        """Returns True if killing ``node`` would not lose cluster metadata for good.

        That holds if etcd is missing no records, or if another running node has them cached.
        """
        etcd = self.around.etcd
        others = (other.life for other in self.nodes if other is not node)
        return etcd.is_whole or any(
            life and life.born < etcd.data and life.view.history.mark == etcd.lineage
            for life in others
        )

    def _rumour(self, duration: float) -> None:
        """Gives some nodes a false report that a node has died."""
        rng = self.world.rng
        life = rng.choice(self.nodes).life
        if life is not None:
            for node in self.nodes:
                if rng.random() < 0.5:
                    node.receive("hear_of_death", life.me)

    def _drain(self, duration: float) -> None:
        """Drains a node."""
        name = self.world.rng.choice(self.nodes).name
        etcd = self.around.etcd
        if not etcd.down:
            self.world.note("drain", name)
            etcd.drain(name, True)
            self.world.after(duration * 2, etcd.drain, name, False)
