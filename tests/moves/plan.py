"""Draws a seed's nodes and events from its choices. Does no I/O."""

from itertools import count
from typing import NamedTuple

from moves.settings import EVENTS

MiB = 1 << 20
SMALLEST = {1: 8 * MiB, 2: 8 * MiB, 4: 4 * MiB, 16: 2 * MiB, 64: 2 * MiB}
"""The memory of the smallest node, by the ratio of the sizes."""
SHIM_MEMORY_MIN, SHIM_SUFFIX = 16 * MiB, "-engine-0"
NODES_MAX = 8
FULL_SIZE_MAX = 32 * MiB
"""In a full cache, no disk or joining node is larger."""
WITHOUT_ROOM = 0.25
"""Before this share of the events, the cluster is filled without regard to the event."""
WITHOUT_SHARES = 0.3
"""Before this share of the others, it is filled without regard to what the tenants may keep."""


class Node(NamedTuple):
    name: str
    memory: int
    disk: int = 0
    host: str = ""
    zone: str = ""
    weight: float | None = None
    program: str = "node"
    """One of ``node``, ``worker`` (which embeds a node) and ``shim``."""
    drives: int = 1

    @property
    def capacity(self):
        """These disks are under 2 GiB, so they count with three quarters."""
        return max(self.memory, self.disk * 3 // 4)

    @property
    def pin_quota(self):
        """The shim's quota is 1, but a tenant that uses all of it cannot put other values."""
        return 0.7 if self.program == "shim" else 0.25

    def __str__(self):
        facts = [self.program, f"{self.memory / MiB:g} MiB", f"{self.zone}/{self.host}".strip("/")]
        facts += [f"disk {self.disk / MiB:g} MiB"] * bool(self.disk)
        facts += [f"{self.drives} drives"] * (self.drives > 1)
        facts += [f"weight {self.weight:g}"] if self.weight else []
        return f"{self.name} ({', '.join(facts)})"


class Fault(NamedTuple):
    """Hits ``node`` once the first bucket has moved. A killed node starts again at once."""

    kind: str
    node: Node
    stalls_etcd: bool
    """If True, etcd is paused around the fault, so that more handovers are in flight."""

    def __str__(self):
        return f"{self.kind} {self.node.name}{' and a slow etcd' * self.stalls_etcd}"


class Event(NamedTuple):
    """First the nodes ``joining`` start, and then those ``leaving`` stop."""

    kind: str
    before: tuple[Node, ...]
    joining: tuple[Node, ...] = ()
    leaving: tuple[Node, ...] = ()
    restarting: tuple[Node, ...] = ()
    """These restart one after the other, with the sizes that are given here. The restart is warm,
    unless the event is a crash."""
    wants_room: bool = True
    wants_shares: bool = True
    fault: Fault | None = None

    @property
    def crashing(self):
        """Returns the nodes that are killed, and start again with their disks."""
        if self.fault and self.fault.kind == "kill":
            return (self.fault.node,)
        return self.restarting if self.kind == "crash" else ()

    @property
    def remaining(self):
        """Returns the nodes that must have room for the values."""
        changed = {node.name: node for node in self.restarting}
        nodes = [node for node in self.before + self.joining if node not in self.leaving]
        return tuple(changed.get(node.name, node) for node in nodes)

    @property
    def after(self):
        return self.before if self.kind == "cold_restart" else self.remaining

    @property
    def is_drain(self):
        """True if the nodes leave by ``p2pkv drain``."""
        return self.kind in ("drain", "replace", "replace_two")

    @property
    def steps(self):
        """Splits a replacement into its join and its drain, which are checked separately."""
        if not (self.joining and self.leaving):
            return [self]
        join = self._replace(kind="join", leaving=())
        return [join, self._replace(before=join.after, joining=())]

    @property
    def shrinking(self):
        memory = {node.name: node.memory for node in self.before}
        return [node for node in self.restarting if node.memory < memory[node.name]]

    def __str__(self):
        groups = {"+": self.joining, "-": self.leaving, "": self.restarting}
        names = [sign + node.name for sign, nodes in groups.items() for node in nodes]
        return " ".join([self.kind, *names, *[f"with {self.fault}"] * bool(self.fault)])


class Plan:
    def __init__(self, settings):
        self._settings, self._numbers = settings, count()
        self._smallest = SMALLEST[settings.ratio]
        sizes = [self._smallest * settings.ratio, self._smallest]
        sizes += [self._memory(settings.random(f"size/{n}")) for n in range(2, settings.nodes)]
        self.nodes = nodes = tuple(map(self._node, sizes))
        self.events = []
        for number in range(2 if settings.is_full else settings.random("events").choice([3, 3, 4])):
            self.events.append(self._event(number, nodes))
            nodes = self.events[-1].after
        if settings.copies > 1 and self.events[-1].kind != "kill":
            victim = settings.random("last kill").choice(nodes)
            self.events.append(Event("kill", nodes, leaving=(victim,), wants_room=False))

    @property
    def all_nodes(self):
        return {node for event in self.events for node in event.before + event.after}

    def keeps_memory(self, name, first):
        """Returns True if a node's next stop, from event number ``first`` on, is a warm restart."""
        for event in self.events[first:]:
            if name in [node.name for node in event.restarting + event.leaving]:
                return bool(event.restarting) and event.kind != "crash"
        return False

    def _memory(self, chance):
        return self._smallest << chance.randrange(self._settings.ratio.bit_length())

    def _node(self, memory, program=None):
        settings, number = self._settings, next(self._numbers)
        if program is None:
            is_embedded = number == 1 or settings.random(f"program/{number}").random() < 0.25
            programs = {"none": "node", "workers": "worker", "shim": "shim"}
            program = programs[settings.embedded] if is_embedded else "node"
        if program == "shim":
            memory = max(memory, SHIM_MEMORY_MIN)
        host = number // 2 if settings.hosts == "shared" else number
        zone = f"z{host % settings.zones}" if settings.zones else ""
        disk = settings.disk
        if disk == "mixed":
            disk = settings.random(f"disk/{number}").choice(["none", "none", "small", "large"])
            disk = "large" if number == 1 else disk
        large = min(max(4 * memory, 16 * MiB), FULL_SIZE_MAX if settings.is_full else 64 * MiB)
        disk = {"none": 0, "small": memory // 2, "large": large}[disk]
        chance, weight = settings.random(f"weight/{number}"), None
        if settings.weights == "explicit" or (settings.weights == "some" and number % 3 == 0):
            weight = memory / self._smallest * chance.choice([0.5, 1, 1, 1, 2])
        return Node(_name(number, program), memory, disk, f"h{host}", zone, weight, program)

    def _event(self, number, nodes):
        settings = self._settings
        # Each kind has a generator of its own, so that a new kind displaces few of a seed's events.
        ranks = [
            (settings.random(f"event/{number}/{kind}/{EVENTS[:at].count(kind)}").random(), kind)
            for at, kind in enumerate(EVENTS)
        ]
        kinds = [settings.event] * (settings.event != "any") + [kind for _, kind in sorted(ranks)]
        wants_room = settings.random(f"room/{number}").random() >= WITHOUT_ROOM
        wants_shares = settings.random(f"room in shares/{number}").random() >= WITHOUT_SHARES
        for kind in kinds:
            chance = settings.random(f"details/{number}")
            if (fields := self._details(kind, nodes, chance)) is not None:
                if "restarting" in fields:
                    chance = settings.random(f"hardware/{number}")
                    fields["restarting"] = tuple(
                        self._upgraded(node, kind, chance) for node in fields["restarting"]
                    )
                event = Event(
                    kind, nodes, **fields, wants_room=wants_room, wants_shares=wants_shares
                )
                return event._replace(fault=self._fault(event, settings.random(f"fault/{number}")))
        raise AssertionError("no event is possible")

    def _upgraded(self, node, kind, chance):
        """Returns a node as it restarts, perhaps with another drive or, after a crash, more memory.

        Only seeds with faults do that, so that the others keep their nodes.
        """
        if self._settings.fault == "none" or self._settings.is_full:
            return node
        if self._with_all_on_disk([node]) and chance.random() < 0.5:
            node = node._replace(drives=node.drives + 1, disk=node.disk + node.disk // node.drives)
        if kind == "crash" and 2 * node.memory < node.disk and chance.random() < 0.5:
            node = node._replace(memory=2 * node.memory)
        return node

    def _fault(self, event, chance):
        kind, nodes = self._settings.fault, event.before + event.joining
        if kind == "none" or not (event.joining or event.is_drain or event.kind == "busy_node"):
            return None
        victims = self._with_all_on_disk(nodes) if kind == "kill" else []
        victim = chance.choice(victims or nodes)
        return Fault(kind if victims else "pause", victim, chance.random() < 0.7)

    def _with_all_on_disk(self, nodes):
        return [n for n in nodes if n.disk > n.memory and not self._settings.is_budget_spent]

    def _details(self, kind, nodes, chance):
        """Returns the fields of an event, or None if this kind is impossible with these nodes."""
        settings = self._settings
        if kind.startswith("join"):
            is_possible = len(nodes) < NODES_MAX
            return {"joining": self._joining(kind, nodes, chance)} if is_possible else None
        if kind.startswith("replace"):
            hosts, wanted = sorted({node.host for node in nodes}), 1 + (kind == "replace_two")
            hosts = chance.sample(hosts, wanted) if len(hosts) >= wanted else []
            old = tuple(node for node in nodes if node.host in hosts)
            is_possible = 0 < len(old) <= 4
            return {"joining": tuple(map(self._twin, old)), "leaving": old} if is_possible else None
        if kind == "busy_node":
            return {} if settings.is_full and len(nodes) > 1 else None
        if kind == "crash":
            if not (victims := self._with_all_on_disk(nodes)):
                return None
            victim = chance.choice(victims)
            if settings.fault != "none" and not settings.is_full:
                victim = victim._replace(disk=victim.disk * chance.choice([2, 3, 4]) // 2)
            return {"restarting": (victim,)}
        if kind == "warm_restarts":
            return {"restarting": tuple(chance.sample(nodes, min(len(nodes), 4)))}
        if kind == "memory":
            node = chance.choice(nodes)
            least = SHIM_MEMORY_MIN if node.program == "shim" else 2 * MiB
            sizes = [size for size in (node.memory // 2, node.memory * 2) if size >= least]
            return {"restarting": (node._replace(memory=chance.choice(sizes)),)}
        victims = [node for node in nodes if kind != "worker_exit" or node.program != "node"]
        if not victims or len(nodes) <= settings.copies or (kind, settings.copies) == ("kill", 1):
            return None
        return {"leaving": (chance.choice(victims),)}

    def _joining(self, kind, nodes, chance):
        if kind == "join":
            return (self._node(self._memory(chance)),)
        if kind == "join_large":
            most = FULL_SIZE_MAX if self._settings.is_full else 256 * MiB
            return (self._node(min(16 * max(node.memory for node in nodes), most), "node"),)
        workers = []
        for host in chance.choices(nodes, k=chance.randint(2, 4)):
            worker = self._node(2 * MiB, "worker")
            weight = worker.weight if self._settings.weights == "explicit" else None
            workers.append(worker._replace(disk=0, host=host.host, zone=host.zone, weight=weight))
        return tuple(workers)

    def _twin(self, node):
        """Returns an equal node on the host that replaces this node's."""
        host = f"{node.host}.{len(self.events)}"
        return node._replace(name=_name(next(self._numbers), node.program), host=host)


def _name(number, program):
    return f"n{number}{SHIM_SUFFIX if program == 'shim' else ''}"
