"""Decides whether the remaining nodes have room, as docs/guarantees.md defines it. Does no I/O.

This shares no code with the planner. A *placement* lists, for each bucket, the names of its nodes.
"""

from collections import Counter

FILL_MAX, PINNED_MAX, USABLE = 0.85, 2 / 3, 15 / 16


def domains(nodes, copies):
    """Returns for each node's name the zone, host or node that holds at most one copy."""
    hosts = {node.name: node.host or node.name for node in nodes}
    zones = {node.name: node.zone or hosts[node.name] for node in nodes}
    separating = [found for found in (zones, hosts) if len(set(found.values())) >= copies]
    return separating[0] if separating else {node.name: node.name for node in nodes}


def volume_max(nodes, copies, size_of=lambda node: node.capacity):
    """Returns how many bytes of values fill these nodes, if no domain has a value twice."""
    domain, sizes = domains(nodes, copies), Counter()
    for node in nodes:
        sizes[domain[node.name]] += size_of(node)
    # The largest domains may be able to hold more than one copy of everything, which is of no use.
    ordered, copies = sorted(sizes.values(), reverse=True), min(copies, len(nodes))
    return min(sum(ordered[large:]) / (copies - large) for large in range(copies))


def lack_of_capacity(values, nodes, copies, shares):
    """Checks the conditions on all values and on each tenant's. Returns the reason, or ""."""
    used = _by_tenant(values)
    if used.total() > FILL_MAX * volume_max(nodes, copies):
        return "the values exceed the capacity"
    for tenant, share in shares.items():
        if used[tenant] > FILL_MAX * volume_max(nodes, copies, share.capacity_on):
            return "a tenant exceeds its share"
    return ""


def lack_for_pins(values, nodes, copies, shares):
    memory = volume_max(nodes, copies, lambda node: node.memory)
    pinned = _by_tenant(value for value in values if value.is_hard)
    if pinned.total() > PINNED_MAX * memory:
        return "the hard pins exceed the memory"
    if any(pinned[t] > PINNED_MAX * share.memory_max * memory for t, share in shares.items()):
        return "a tenant's hard pins exceed its share"
    most = PINNED_MAX * memory
    claimed = sum(max(pinned[t], share.memory_min * most) for t, share in shares.items())
    return "the hard pins need a tenant's guarantee" if claimed + pinned[""] > most else ""


def lack_for_buckets(values, placement, nodes, copies):
    """Checks that the copies which are not on ``nodes`` can be packed onto them."""
    domain, sizes, stored = domains(nodes, copies), Counter(), Counter()
    for value in values:
        sizes[value.bucket] += value.extent
    moving, largest, barred = 0, 0, Counter()
    for bucket, size in sizes.items():
        staying = [name for name in placement[bucket] if name in domain]
        stored.update(dict.fromkeys(staying, size))
        if (missing := min(copies, len(nodes)) - len(staying)) > 0:
            moving, largest = moving + missing * size, max(largest, size)
            for each in set(domain.values()):
                may_take = each not in map(domain.get, staying)
                barred[each] += (missing - may_take) * size
    free = Counter()
    for node in nodes:
        free[domain[node.name]] += max(0, USABLE * node.capacity - stored[node.name] - largest)
    elsewhere = {each: sum(free[other] for other in free if other != each) for each in free}
    if moving > free.total() or any(barred[each] > elsewhere[each] for each in free):
        return "the buckets cannot be packed"
    return ""


def lack_for_pinned_buckets(values, placement, nodes, copies):
    """Checks the packing again for the buckets with hard pins, for which no disk counts."""
    pinned = {value.bucket for value in values if value.is_hard}
    if not any(node.disk > node.memory for node in nodes):
        return ""
    # A node with a disk has room for as many bytes as it may still pin.
    sizes = {n.name: PINNED_MAX / USABLE * n.memory for n in nodes if n.disk > n.memory}
    smaller = [n._replace(memory=sizes[n.name], disk=0) if n.name in sizes else n for n in nodes]
    lack = lack_for_buckets([v for v in values if v.bucket in pinned], placement, smaller, copies)
    return lack and "the buckets with hard pins cannot be packed into memory"


def lack_on_smaller_node(values, placement, node, shares):
    """Checks that a node which restarts with less memory can hold its own values in that."""
    own, alone = [v for v in values if node.name in placement[v.bucket]], [node._replace(disk=0)]
    lack = lack_of_capacity(own, alone, 1, shares) or lack_for_pins(own, alone, 1, shares)
    return lack and f"on {node.name} alone, {lack}"


def lack_of_room(event, values, placement, copies, shares):
    """Returns why the nodes that remain after an event have no room, or "" if they have."""
    nodes = event.remaining
    if (lack := lack_of_capacity(values, nodes, copies, shares)) or event.kind.startswith("join"):
        return lack
    lacks = [lack_for_pins(values, nodes, copies, shares)]
    for check in (lack_for_buckets, lack_for_pinned_buckets) if event.leaving else ():
        lacks.append(check(values, placement, nodes, copies))
    lacks += [lack_on_smaller_node(values, placement, node, shares) for node in event.shrinking]
    return next(filter(None, lacks), "")


def _by_tenant(values):
    used = Counter()
    for value in values:
        used[value.tenant] += value.extent
    return used
