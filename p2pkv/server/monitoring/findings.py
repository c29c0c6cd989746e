"""Health check rules, which describe a cluster's problems and how to fix them. Does no I/O.

Each problem that a rule reports is a *finding*. ``p2pkv status``, ``doctor``, ``top`` and the
status page all show them. To add a rule, write a function and list it in ``_RULES``.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from errno import errorcode
from itertools import islice
from statistics import median

import msgspec

from p2pkv.cluster.etcd.terms import if_host_is_lost
from p2pkv.cluster.links.partitions import Links
from p2pkv.cluster.metadata.provisional import provisional_base
from p2pkv.cluster.metadata.records import View, copies
from p2pkv.cluster.planning.weights import specs
from p2pkv.protocol import tenant_metrics
from p2pkv.protocol.versions import too_old
from p2pkv.ring import target_copies
from p2pkv.server.monitoring import transports
from p2pkv.server.monitoring.formatting import (
    LISTED_MAX,
    OTHER_KEY,
    counted,
    duration,
    listed,
    size,
)
from p2pkv.server.monitoring.observation import Observation, node_of
from p2pkv.server.monitoring.reports import EngineReport, EngineStatus, NodeResponse
from p2pkv.types import NodeId

LEVELS = ERROR, WARNING, NOTE = "error", "warning", "note"
"""An error means that requests fail. A warning means that they are at risk, or slower than they
need be. A note is only for information."""
NEARLY_FULL = 0.9
OUT_OF_ORDER_FRACTION = 0.001
"""It is a warning if more than this fraction of a node's evictions are out of order. It is small
because a long prompt has thousands of values, and each is needed."""
OUT_OF_ORDER_PER_S = 0.5
"""Fewer out-of-order evictions than this are never a warning."""
MISSING_FRACTION = 0.25
"""It is a warning if backups lack more than this fraction of all copies in memory. Some missing
copies are normal, because each node evicts unread values at its own pace. The alert
P2pkvCopiesMissing uses the same number."""
SHARE_TIMES = 2
"""It is a warning if a node's share of the buckets exceeds this multiple of its share of memory."""
SLOW_S = 0.02
"""A node is reported as slow only if its gossip probe round trips take at least this long."""
SLOW_TIMES = 5
"""To be reported as slow, a node must also take this many times the other nodes' median round
trip."""
USUAL_TRIPS_MAX = 500
"""The maximum number of round trips sampled to compute the cluster's median."""
SLOW_ETCD_S = 0.1
RETURN_SHOWN_S = 3600
"""How long a warm restart that lost its values is reported. The alert P2pkvMemoryNotKept uses the
same period."""


class Finding(msgspec.Struct, frozen=True):
    level: str
    topic: str
    message: str
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.message}: {self.remedy}" if self.remedy else self.message


Findings = Iterator[Finding]


def findings(seen: Observation) -> list[Finding]:
    """Returns all findings, the most severe first, and causes before their effects."""
    is_unavailable = _is_etcd_unavailable(seen)
    found = [
        msgspec.structs.replace(finding, remedy="")
        if is_unavailable and rule in _NEED_ETCD
        else finding
        for rule in _RULES
        for finding in rule(seen)
    ]
    if is_unavailable:
        found.insert(0, _etcd_unavailable(seen, found))
    return sorted(found, key=lambda finding: LEVELS.index(finding.level))


def _each(seen: Observation) -> Iterator[tuple[str, NodeResponse]]:
    return ((node_of(who), response) for who, response in seen.answering.items())


# -- nodes and links


def _silent(seen: Observation) -> Findings:
    if seen.view and not (seen.view.nodes or seen.restarting):
        remedy = "start nodes with `p2pkv node`"
        if not seen.view.boots:  # Only a node creates a cluster.
            remedy = f"if the first node is still starting, wait for it; otherwise {remedy}"
        yield Finding(ERROR, "nodes", "no node is registered", remedy)
    dead = set(map(str, seen.dead))
    for who, response in seen.nodes.items():
        if response.stats or who in dead or who in seen.restarting:
            continue
        node, place = node_of(who), seen.places[who]
        if response.wants_key:
            remedy = (
                "copy the cluster's current key file to its `key_file`, which needs no restart; "
                "`p2pkv keys show` prints a file's key ids"
            )
            yield Finding(ERROR, "keys", f"{node} {OTHER_KEY}", remedy)
        elif response.refuses:
            yield Finding(ERROR, "nodes", f"{node} rejected the status request", response.reason)
        elif response.unconnected and not seen.is_down(who):
            message = f"{node} is unreachable at {place}, although other nodes see it as alive"
            yield Finding(ERROR, "reach", message, "check its `advertise`, routes and firewalls")
        else:
            remedy = (
                f"check its process, its host, and the network path to {place} ({response.reason})"
            )
            yield Finding(
                _unavailability_level(seen, who), "nodes", f"{node} is not responding", remedy
            )


def _unavailability_level(seen: Observation, who: str) -> str:
    """Returns the severity of an unavailable member: ERROR if it may be a primary, else WARNING."""
    owns = seen.view is None or who in seen.by_primary
    return ERROR if owns else WARNING


def _dead(seen: Observation) -> Findings:
    lacks_etcd = seen.etcd_error or any(response.report.without_etcd for _, response in _each(seen))
    for member in seen.dead:
        if seen.is_back(member):  # The nodes have yet to notice.
            continue
        level = (
            _unavailability_level(seen, str(member)) if seen.buckets.short_of_copies else WARNING
        )
        remedy = f"restart it, or run `p2pkv forget {member.node}` if it is permanently lost"
        if lacks_etcd:
            remedy += f". Both need etcd: {_way_out(seen)}"
        yield Finding(level, "nodes", f"{member.node} died", remedy)


def _starting(seen: Observation) -> Findings:
    """It is a warning and not a note, because programs wait for the health "ok"."""
    if nodes := list(map(node_of, seen.starting)):
        message = (
            f"{listed(nodes)} {'is' if len(nodes) == 1 else 'are'} starting, and "
            f"{_have(seen.buckets_starting)} no primary yet"
        )
        yield Finding(WARNING, "nodes", message, "wait a few seconds")


def _restarting(seen: Observation) -> Findings:
    for who, left_s in seen.restarting.items():
        node = node_of(who)
        message = (
            f"{node} is restarting, and the cluster will wait for another {duration(round(left_s))}"
        )
        records = seen.by_primary.get(who, {}).items()
        if own := sum(n for r, n in records if seen.waits_for_restart(r)):
            message += f"; {counted(own, 'bucket is', 'buckets are')} not served until it is back"
        yield Finding(NOTE, "nodes", message, f"if it will not return, run `p2pkv forget {node}`")


def _links(seen: Observation) -> Findings:
    alive = {member.node for member in seen.alive}
    if broken := [pair for pair in Links(seen.view or View()).broken if alive.issuperset(pair)]:
        pairs = ", ".join(f"{a} and {b}" for a, b in broken[:LISTED_MAX])
        if more := len(broken[LISTED_MAX:]):
            pairs += f", and {counted(more, 'more pair', 'more pairs')}"
        remedy = "check their addresses, firewalls and links"
        yield Finding(WARNING, "reach", f"{pairs} cannot reach each other", remedy)
    for node, response in _each(seen):
        if response.metric("hidden_from_clients"):
            message = (
                f"clients cannot connect to {node}, so it hands its buckets over to other nodes"
            )
            yield Finding(WARNING, "reach", message, "check its `advertise`, routes and firewalls")


def _rdma(seen: Observation) -> Findings:
    """Reports where TCP carries bytes although RDMA should. A cluster without RDMA is healthy."""
    fabric = "check NICs, firewalls and `rdma_devices`, and run `p2pkv doctor` on those hosts"
    for node, response in _each(seen):
        if transports.has_fallen_back(response):
            failed = response.report.rdma_fallbacks
            count = max(1, int(response.metric("rdma_routes_down")))
            peers = counted(count, "other node", "other nodes")
            if 0 < len(failed) <= LISTED_MAX:
                peers = listed(map(node_of, failed))
            why = f" ({min(failed.values())})" if failed else ""
            message = f"RDMA from {node} to {peers} is down{why}, so values travel by TCP"
            yield Finding(WARNING, "rdma", message, fabric)
    if failed_on := [node for node, response in _each(seen) if response.metric("rdma_unavailable")]:
        message = f"RDMA could not be started on {listed(failed_on)}, so other hosts use TCP"
        remedy = "the node's log says why; fix that and restart the node, or set `ucx = off`"
        yield Finding(WARNING, "rdma", message, remedy)
    lacking = {node for node, response in _each(seen) if transports.offered(response) != "rdma"}
    if len(lacking) < len(seen.answering) and (others := lacking.difference(failed_on)):
        message = f"RDMA is off on {listed(others)}, but enabled on other nodes"
        remedy = "unless TCP is intended there, run `p2pkv doctor` on those hosts"
        yield Finding(NOTE, "rdma", message, remedy)
    if nodes := [node for node, response in _each(seen) if transports.clients_use_tcp(response)]:
        message = f"clients move large values by TCP, although RDMA is enabled on {listed(nodes)}"
        remedy = "see the clients' logs, and run `p2pkv doctor` on their hosts"
        # Hosts whose nodes lack RDMA have clients that lack it, too.
        yield Finding(NOTE if lacking else WARNING, "rdma", message, remedy)


def _limits(seen: Observation) -> Findings:
    nodes = defaultdict(list)
    for node, response in _each(seen):
        for limit in filter(None, response.label("limits_reached").split(",")):
            nodes[limit].append(node)
    for limit, where in nodes.items():
        message = f"clients were rejected at the limit of {limit} on {listed(where)}"
        remedy = "raise `sessions_max`"
        if limit == "open files":
            remedy = "raise the node's hard limit (`ulimit -Hn`, or systemd's LimitNOFILE=)"
        yield Finding(WARNING, "limits", message, remedy)


def _slow(seen: Observation) -> Findings:
    trips = [
        (who, to, took_s)
        for who, response in seen.answering.items()
        for to, took_s in response.report.round_trips_s.items()
    ]
    by_target = defaultdict(list)
    for _, to, took_s in trips:
        by_target[to].append(took_s)
    sample = trips[:: 1 + len(trips) // USUAL_TRIPS_MAX]
    for who in seen.answering:
        to_it = by_target[who]
        if len(to_it) < 2 or min(to_it) < SLOW_S:
            continue
        baseline = [took_s for a, b, took_s in sample if who not in (a, b)]
        if baseline and min(to_it) >= SLOW_TIMES * median(baseline):
            message = (
                f"{node_of(who)} responds slowly to its peers ({median(to_it) * 1e3:.0f} ms, "
                f"compared with {median(baseline) * 1e3:.1f} ms between other nodes)"
            )
            remedy = f"check its CPU, swap and network link, or run `p2pkv drain {node_of(who)}`"
            yield Finding(WARNING, "speed", message, remedy)


def _load(seen: Observation) -> Findings:
    loads = {n: min(s.metric("load_ratio"), s.metric("load_mean_ratio")) for n, s in _each(seen)}
    if busy := [node for node, load in loads.items() if load >= NEARLY_FULL]:
        message = f"network or threads are saturated on {listed(busy)}"
        remedy = "add nodes, raise `read_threads_max`, or correct `network_bytes_per_s`"
        yield Finding(WARNING, "load", message, remedy)
    if nodes := [node for node, response in _each(seen) if response.metric("load_unreported")]:
        message = f"load balancing ignores {listed(nodes)}, whose load reports etcd rejected"
        yield Finding(NOTE, "load", message, "see the node's log for the cause")


def _versions(seen: Observation) -> Findings:
    records = seen.view.nodes if seen.view else {}
    for old in sorted(node for node, record in records.items() if record.is_too_old):
        yield Finding(ERROR, "versions", too_old(old))
    nodes = defaultdict(list)
    for node, response in _each(seen):
        nodes[response.label("version")].append(node)
    if len(nodes) > 1:
        versions = sorted(nodes, key=lambda text: list(map(int, re.findall(r"\d{1,9}", text))))
        which = "; ".join(f"{version} on {listed(nodes[version])}" for version in versions)
        remedy = "finish the upgrade, one node at a time"
        yield Finding(WARNING, "versions", f"versions differ ({which})", remedy)


def _keys(seen: Observation) -> Findings:
    accepted = {
        node: keys.split(",") for node, response in _each(seen) if (keys := response.label("keys"))
    }
    changing = {node: keys[0] for node, keys in accepted.items() if len(keys) > 1}
    new = set(changing.values())
    if lacking := {n for n, keys in accepted.items() if not new <= set(keys)}:
        message = f"the new key {listed(new)} has not reached {listed(lacking)}"
        remedy = "copy the key file there before you run `p2pkv keys require`"
        yield Finding(NOTE, "keys", message, remedy)
    elif changing:
        remedy = "once all clients have the new file, run `p2pkv keys require` and copy it again"
        yield Finding(NOTE, "keys", f"a key rotation is unfinished on {listed(changing)}", remedy)
    rates = {node: response.report.rates for node, response in _each(seen)}
    wrong = {node: rate.get("wrong_keys", 0) for node, rate in rates.items()}
    if nodes := [n for n, rate in rates.items() if rate.get("refused_peers", 0) > wrong[n]]:
        message = f"peers without the key are being rejected by {listed(nodes)}"
        yield Finding(
            NOTE,
            "keys",
            message,
            "the node's log lists their addresses; set `key_file` on those that are yours",
        )
    # During key rotation, peers try the new key first, so nodes that lack it are expected to reject
    # them once.
    if nodes := [node for node in wrong if wrong[node] and node not in lacking]:
        remedy = (
            "the node's log lists their addresses; this is normal while a new key file is being "
            "distributed"
        )
        yield Finding(
            NOTE,
            "keys",
            f"peers with a different key are being rejected by {listed(nodes)}",
            remedy,
        )


def _encryption(seen: Observation) -> Findings:
    settings = {node: response.label("encrypt") or "false" for node, response in _each(seen)}
    off, accepting = ([n for n in settings if settings[n] == s] for s in ("false", "accept"))
    unencrypted = [
        n for n, response in _each(seen) if response.metric("data_connections_unencrypted")
    ]
    lacks = {node: why for node, response in _each(seen) if (why := response.label("tls_lack"))}
    is_required = "true" in settings.values()
    for why in dict.fromkeys(lacks.values()):
        nodes = listed([node for node in lacks if lacks[node] == why])
        message = f"values travel to and from {nodes} unencrypted, for lack of TLS 1.3"
        remedy = f"restart them once this is corrected: {why}"
        yield Finding(ERROR if is_required else WARNING, "encryption", message, remedy)
    if off:
        if (opted_out := [n for n in off if n not in lacks]) and len(off) < len(settings):
            message = f"encryption is off on {listed(opted_out)}, but enabled on other nodes"
            remedy = "restart them with `encrypt = accept`, which is the default since 0.12"
            yield Finding(ERROR if is_required else NOTE, "encryption", message, remedy)
    elif accepting and unencrypted:
        message = f"clients connect to {listed(unencrypted)} without encryption"
        remedy = "upgrade them, and install OpenSSL with TLS 1.3 on their hosts"
        yield Finding(NOTE, "encryption", message, remedy)
    elif accepting and is_required:
        message = f"encryption is not yet required on {listed(accepting)}"
        yield Finding(NOTE, "encryption", message, "restart them with `encrypt = true`")


# -- etcd


def _way_out(seen: Observation) -> str:
    return if_host_is_lost(seen.etcd_url)


def _is_etcd_unavailable(seen: Observation) -> bool:
    if not seen.answering:
        return bool(seen.etcd_error)
    return all(response.report.without_etcd for _, response in _each(seen))


def _etcd_unavailable(seen: Observation, others: list[Finding]) -> Finding:
    """Returns the finding for an etcd outage. It is an error only if one of ``others`` is."""
    message = "neither etcd nor any node responds, and no node can start without etcd"
    if seen.answering:
        age = duration(min(response.metric("etcd_contact_age_s") for _, response in _each(seen)))
        message = f"no node has reached etcd for {age}, so rebalancing and failover are suspended"
    return Finding(
        ERROR if any(finding.level == ERROR for finding in others) else WARNING,
        "etcd",
        message,
        f"check etcd and the nodes' logs, or wait if etcd's host is rebooting; {_way_out(seen)}",
    )


def _shut_out(seen: Observation) -> Findings:
    remedy = f"restore its access to {seen.etcd_url or 'etcd'} (its log has the cause), or stop it"
    if seen.etcd_url:
        remedy += "; after `p2pkv init --revoke`, run `p2pkv join TICKET --renew` on its host"
    for who in seen.shut_out:
        message = (
            f"{node_of(who)} is running but has lost its etcd registration, so the cluster does "
            "not use it"
        )
        yield Finding(ERROR, "etcd", message, remedy)


def _each_not_shut_out(seen: Observation) -> Iterator[tuple[str, NodeResponse]]:
    """Yields the responding nodes, except those whose registration etcd has dropped.

    ``_shut_out`` reports those separately, because replacing etcd would be the wrong remedy.
    """
    return ((node_of(who), s) for who, s in seen.answering.items() if who not in seen.shut_out)


def _take_over(seen: Observation) -> Findings:
    for node, response in _each(seen):
        if error := response.report.take_over_trouble:
            message = f"{node} would block a take-over of etcd, because it {error}"
            remedy = (
                "free space on that drive, or give the node write access; otherwise a take-over "
                "needs --yes"
            )
            yield Finding(WARNING, "etcd", message, remedy)


def _etcd(seen: Observation) -> Findings:
    if _is_etcd_unavailable(seen):
        return
    without = {
        node: response
        for node, response in _each_not_shut_out(seen)
        if response.report.without_etcd
    }
    if without:
        age = duration(min(response.metric("etcd_contact_age_s") for response in without.values()))
        message = f"etcd has not responded to {listed(without)} for {age}"
        remedy = f"check etcd, the network and the nodes' logs; {_way_out(seen)}"
        yield Finding(WARNING, "etcd", message, remedy)
    elif seen.etcd_error:
        message = "etcd is unreachable from here, so this status comes from the nodes"
        remedy = f"check etcd and `etcd.endpoints`; {_way_out(seen)}"
        yield Finding(WARNING, "etcd", message, remedy)


def _etcd_alarms(seen: Observation) -> Findings:
    for alarm in sorted(
        {alarm for _, response in _each(seen) for alarm in response.report.etcd_alarms}
    ):
        if alarm == "NOSPACE":
            cause = "is over its quota"
            remedy = (
                "run `etcdctl compact REVISION` with the revision from `etcdctl endpoint status "
                "-w json`, then `etcdctl defrag --cluster` and `etcdctl alarm disarm`"
            )
        else:
            cause = f"has raised the alarm {alarm}"
            remedy = (
                "replace the member that `etcdctl alarm list` names; for the etcd of `p2pkv init`, "
                "run `p2pkv init --take-over` on another host"
            )
        message = f"etcd {cause}, so no node can start, and rebalancing and failover are suspended"
        yield Finding(WARNING, "etcd", message, remedy)


def slow_etcd(round_trip_s: float) -> Findings:
    """Yields a warning if the round trip that ``doctor`` measured to an etcd member is too long."""
    if round_trip_s >= SLOW_ETCD_S:
        message = f"etcd takes {round_trip_s * 1e3:.0f} ms to respond, which delays each failover"
        yield Finding(WARNING, "etcd", message, "give it a fast disk and CPU, near the nodes")


def _fenced(seen: Observation) -> Findings:
    for node, response in _each_not_shut_out(seen):
        if response.label("serving") != "true":
            message = (
                f"{node} is fenced, so it saves nothing, and only write-once values in its "
                "unreplicated buckets still hit"
            )
        elif response.report.stalled:
            message = f"{node} cannot serve {response.report.stalled} of its buckets without etcd"
        else:
            continue
        remedy = f"restore its access to etcd (its log has the cause); {_way_out(seen)}"
        yield Finding(ERROR, "etcd", message, remedy)


# -- buckets


def _have(buckets: int) -> str:
    return counted(buckets, "bucket has", "buckets have")


def _unserved(seen: Observation) -> Findings:
    if seen.view is None or not seen.alive:
        return
    orphans = {r: n for r, n in seen.records.items() if seen.alive.isdisjoint(copies(r))}
    orphans = {r: n for r, n in orphans.items() if not seen.waits_for_restart(r)}
    holders = {member for record in orphans for member in copies(record)}
    awaited = {m.node for m in holders if seen.view.boots.get(m.node, 0) <= m.boot}
    lost = sum(orphans.values()) if awaited else 0
    if lost:
        remedy = (
            "their keys are unavailable. If at least half of the previous nodes are running, the "
            "buckets are reset to empty after `reset_after_s`. To recover now, restart the "
            "missing nodes or, if they are permanently lost, run "
            + listed(f"`p2pkv forget {node}`" for node in awaited)
        )
        if not awaited.isdisjoint(seen.view.nodes):
            # A dead node that is still registered may have been etcd's host. The other nodes take
            # seconds to notice that etcd is down.
            remedy += f". Each of these needs etcd: {_way_out(seen)}"
        yield Finding(ERROR, "buckets", f"{_have(lost)} no copy on a running node", remedy)
    buckets = seen.buckets
    if (waiting := buckets.lost_owner + buckets.without_owner - lost - seen.buckets_starting) > 0:
        remedy = "a node takes over within seconds if it can reach etcd and its `weight` is above 0"
        yield Finding(ERROR, "buckets", f"{_have(waiting)} no primary", remedy)


def _provisional(seen: Observation) -> Findings:
    base = provisional_base(seen.view.history) if seen.view else 0
    waiting = {
        record: count
        for record, count in seen.records.items()
        if record.epoch <= base and not copies(record) <= seen.alive
    }
    if waiting and (view := seen.view):
        idle = {m for m in view.history.idle_voters if view.boots.get(m.node, 0) <= m.boot}
        absent = listed(idle.union(*map(copies, waiting)).difference(seen.alive))
        buckets = counted(sum(waiting.values()), "bucket waits", "buckets wait")
        remedy = (
            "they are reset after `reset_after_s` if at least half of the previous nodes are "
            "running, and keep their write-once values only if you `p2pkv forget` all dead nodes "
            "before that"
        )
        yield Finding(ERROR, "buckets", f"{buckets} for {absent}, because etcd lost data", remedy)


def _copies(seen: Observation) -> Findings:
    if seen.view is None or not seen.alive:
        return
    factor, takers = seen.view.replication_factor, seen.takers
    least = seen.view.meta.min_in_sync if seen.view.meta else 1
    remedy = (
        "re-replication starts `rebuild_delay_s` after a failure; do not stop any node until it "
        "completes"
    )
    takers += len(seen.restarting.keys() - map(str, seen.alive))
    if takers < factor:
        remedy = f"start {counted(factor - takers, 'more node', 'more nodes')}"
    if refusing := sum(n for record, n in seen.records.items() if len(record.in_sync) < least):
        message = f"{_have(refusing)} fewer copies than `min_in_sync`, so writes are rejected"
        if seen.is_new and seen.takers >= least:
            yield Finding(WARNING, "copies", message, "the nodes are starting; wait a few seconds")
        else:
            yield Finding(ERROR, "copies", message, remedy)
    elif factor > 1 and (short := _short_of_copies(seen, factor)):
        yield Finding(WARNING, "copies", f"{_have(short)} fewer than {factor} copies", remedy)
    if unpinned := seen.buckets_lacking_pins:
        message = f"{_have(unpinned)} a backup that lacks hard-pinned values or their pins"
        remedy = "a failover could lose them; add memory, unpin values, or finish the upgrade"
        yield Finding(WARNING, "copies", message, remedy)
    if reset := seen.buckets.reset:
        # Bucket records do not show whether a reset lost values, so report the nodes' counters.
        message = (
            f"{_have(reset)} been reset or reopened since the cluster was created, and "
            f"{_came_back(seen)}"
        )
        yield Finding(NOTE, "buckets", message)
    if factor == 1 < len(seen.alive):
        remedy = (
            "if values must survive the loss of a node, run `p2pkv replicas 2`; `p2pkv advise` "
            "estimates the cost"
        )
        yield Finding(NOTE, "copies", "there is one copy of each value", remedy)


def _came_back(seen: Observation) -> str:
    """Reports how many values the running nodes recovered in their last restart.

    If they recovered none, reports how many values they hold now, because a bucket can also be
    reset without its node restarting.
    """
    parts = []
    for metric, place in (
        ("memory_recovered_total", "in memory"),
        ("disk_recovered_total", "on disk"),
    ):
        if values := sum(response.metric(metric) for _, response in _each(seen)):
            parts.append(f"{counted(values, 'value', 'values')} {place}")
    if parts:
        return f"the running nodes recovered {' and '.join(parts)}"
    held = counted(
        sum(response.metric("objects") for _, response in _each(seen)), "value", "values"
    )
    return f"the running nodes now hold {held} in memory"


def _short_of_copies(seen: Observation, factor: int) -> int:
    """Counts the buckets that will still lack a copy when all restarting nodes are back."""
    served = ((r, n) for r, n in seen.records.items() if not seen.waits_for_restart(r))
    return sum(n for record, n in served if seen.copies(record) + seen.awaited(record) < factor)


def _values(seen: Observation) -> Findings:

    def total(name: str) -> float:
        return sum(response.metric(name) for _, response in _each(seen))

    in_use, found = total("copies_in_use_missing"), total("copies_found_missing")
    missing, objects = total("copies_missing"), total("objects")
    remedy = "a failover would lose them; give all nodes the same `memory_limit_bytes`, or raise it"
    if in_use:
        message = (
            f"{counted(in_use, 'value in use lacks', 'values in use lack')} a copy on a backup"
        )
        yield Finding(WARNING, "copies", message, remedy)
    elif missing:
        message = f"{counted(found or missing, 'value lacks', 'values lack')} a copy on a backup"
        if found > MISSING_FRACTION * objects:
            yield Finding(WARNING, "copies", message, remedy)
        else:
            yield Finding(NOTE, "copies", message, "each is replicated again on its next read")
    if on_disk := total("copies_on_disk_missing"):
        lack = counted(on_disk, "value on disk lacks", "values on disk lack")
        # Full disks evict, and busy ones skip values, each at its own pace.
        is_usual = total("disk_evicted_total") or total("disk_skipped_total")
        level = NOTE if is_usual and on_disk <= MISSING_FRACTION * total("disk_blocks") else WARNING
        remedy = (
            "each is replicated again if the backup's disk has room, or else on its next read; "
            "give all nodes the same `disk_limit`"
        )
        yield Finding(level, "copies", f"about {lack} a copy on a backup", remedy)
    for node, response in _each(seen):
        if corrupt := response.metric("objects_corrupt_total"):
            message = f"{node} has dropped {counted(corrupt, 'corrupt value', 'corrupt values')}"
            yield Finding(WARNING, "memory", message, "run `p2pkv scrub`, and test the host's RAM")


# -- memory and disk


def _memory(seen: Observation) -> Findings:
    for node, response in _each(seen):
        if missing := response.metric("memory_missing_bytes"):
            remedy = "enlarge /dev/shm (--shm-size) or its cgroup, or lower `memory_limit_bytes`"
            message = (
                f"{node} cannot allocate {size(missing)} of its `memory_limit_bytes`, so it "
                "caches less"
            )
            yield Finding(WARNING, "memory", message, remedy)
        used, limit = response.metric("metadata_bytes"), response.metric("metadata_limit_bytes")
        if limit and used >= NEARLY_FULL * limit:
            taken = f"{size(used)} of {size(limit)}"
            message = f"{node} evicts values because its key metadata is nearly full, at {taken}"
            yield Finding(WARNING, "memory", message, "raise `metadata_limit_bytes`")
        if pins := response.report.rates.get("refused_pins", 0):
            used, quota = map(response.metric, ("hard_pinned_bytes", "hard_pin_quota_bytes"))
            message = f"{node} is rejecting pins, with {size(used)} of {size(quota)} pinned"
            remedy = "unpin what `p2pkv du --pinned` shows, or raise `hard_pin_quota`"
            yield Finding(WARNING, "memory", message, remedy)
        if response.report.rates.get("refused_puts", 0) > pins:
            remedy = "pin fewer values, or raise `memory_limit_bytes` or `hard_pin_quota`"
            yield Finding(
                WARNING, "memory", f"{node} is rejecting puts for lack of free memory", remedy
            )
        tolerated = OUT_OF_ORDER_FRACTION * response.report.rates.get("evictions", 0)
        if response.report.rates.get("out_of_order_evictions", 0) > max(
            tolerated, OUT_OF_ORDER_PER_S
        ):
            message = (
                f"{node} evicts recent values because its memory is fragmented, and loses hits"
            )
            remedy = (
                "hold fewer zero-copy views, store smaller values, or raise `memory_limit_bytes`"
            )
            yield Finding(WARNING, "memory", message, remedy)
    yield from _softened_pins(seen)
    yield from _shares(seen)


def _softened_pins(seen: Observation) -> Findings:
    remedy = "add memory, unpin values, or raise their tenant's share"
    for node, response in _each(seen):
        if softened := response.metric("hard_pins_softened"):
            pins = counted(softened, "hard pin", "hard pins")
            message = f"{node} has softened {pins} for lack of room, and may evict those values"
            yield Finding(WARNING, "memory", message, remedy)
        if evicted := response.metric("hard_pins_evicted_total"):
            values = counted(evicted, "value", "values")
            message = f"{node} has evicted {values} after softening hard pins"
            yield Finding(WARNING, "memory", message, remedy)


def _shares(seen: Observation) -> Findings:
    """Reports tenants whose puts or hard pins exceed their quota. The node itself is healthy."""
    refusing: dict[tuple[str, str], list[str]] = defaultdict(list)
    for node, response in _each(seen):
        for name, rate in response.report.rates.items():
            if rate and (metric := tenant_metrics.split(name)):
                refusing[metric].append(node)
    for (tenant, reason), nodes in sorted(refusing.items()):
        what = "hard pins" if reason == "refused_quota" else "puts"
        message = (
            f"{what} of tenant {tenant} are rejected because they exceed its share on "
            f"{listed(nodes)}"
        )
        remedy = f"raise its `--memory-max` or `--memory-min` with `p2pkv tenants set {tenant}`"
        yield Finding(NOTE, "memory", message, remedy)


def _oversized_shares(seen: Observation) -> Findings:
    """Reports nodes that will evict long before the others, because they have too many buckets."""
    if not (view := seen.view) or not view.meta or view.restarting:
        return
    targets = target_copies(specs(view), view.meta.bucket_count, view.replication_factor)
    memory, copies = sum(view.nodes[n].capacity_bytes for n in targets), sum(targets.values())
    for node, response in _each(seen):
        if not (NodeId(node) in targets and (own := view.nodes[NodeId(node)].capacity_bytes)):
            continue
        capacity, share = (
            max(own, response.metric("disk_limit_bytes")),
            targets[NodeId(node)] / copies,
        )
        if share > SHARE_TIMES * capacity / (memory - own + capacity):
            message = (
                f"{node} is assigned {share:.1%} of the buckets but has {own / memory:.1%} of the "
                "memory, so it evicts values while other nodes have room"
            )
            remedy = "give it more memory, or add a node to its host or zone"
            if not all(r.sizing and r.sizing.is_automatic for r in view.nodes.values()):
                remedy = f"unset `weight` on the nodes, or {remedy}"
            yield Finding(WARNING, "memory", message, remedy)


def _kept_memory(seen: Observation) -> Findings:
    for node, response in _each(seen):
        if response.metric("memory_file_removed"):
            message = (
                f"the memory file of {node} was removed from /dev/shm, so new clients there use TCP"
            )
            remedy = (
                "make sure that no startup script or logout clears /dev/shm, and restart the "
                "node, which keeps its values with `on_stop = keep`"
            )
            yield Finding(WARNING, "memory", message, remedy)
        if stranded := response.metric("memory_stranded_bytes"):
            message = f"the host of {node} has {size(stranded)} of kept memory that no node uses"
            remedy = "run `p2pkv memory --free` there, as root or as the user who left it"
            yield Finding(WARNING, "memory", message, remedy)
        if (why := response.label("memory_not_kept")) and response.metric(
            "uptime_s"
        ) < RETURN_SHOWN_S:
            message = f"{node} lost its in-memory values in a restart, because {why}"
            remedy = (
                "the cache refills automatically; for a warm restart, stop the node with SIGTERM, "
                "do not clear /dev/shm, and start it as the same user within `restart_timeout_s`"
            )
            yield Finding(NOTE, "memory", message, remedy)


def _shared_memory(seen: Observation) -> Findings:
    """Warns if the memory limits of a host's nodes add up to more than fits into its /dev/shm.

    Nodes allocate memory lazily, so each may see enough free space although together they
    overcommit it.
    """
    hosts: dict[tuple[str, int], dict[str, NodeResponse]] = defaultdict(dict)
    for node, response in _each(seen):
        if response.report.shm_free_bytes is not None and not response.metric(
            "memory_missing_bytes"
        ):
            hosts[response.label("host"), response.report.shm_device][node] = response
    for (host, _), nodes in hosts.items():
        free = max(response.report.shm_free_bytes or 0 for response in nodes.values())
        limit = sum(response.metric("memory_limit_bytes") for response in nodes.values())
        taken = sum(response.metric("memory_reserved_bytes") for response in nodes.values())
        if (short := limit - taken - free) > 0:
            message = f"/dev/shm on {host} is {size(short)} too small for {listed(nodes)}"
            remedy = "enlarge it (--shm-size), or lower `memory_limit_bytes`"
            yield Finding(WARNING, "memory", message, remedy)


def _disk(seen: Observation) -> Findings:
    for node, response in _each(seen):
        if error := int(response.metric("disk_errno")):
            message = (
                f"{node} has disabled its disk tier ({errorcode.get(error, error)}), and serves "
                "only from memory"
            )
            remedy = "repair or replace the drive, then restart the node"
            yield Finding(WARNING, "disk", message, remedy)
        elif response.metric("disk_full"):
            message = f"{node} has a full drive, so its disk tier holds less than `disk_limit`"
            yield Finding(
                WARNING, "disk", message, "free space on the drive, or lower `disk_limit`"
            )
        elif response.metric("disk_over_budget"):
            message = (
                f"{node} has used up its disk write budget, so not all values are written to disk"
            )
            remedy = (
                "for more hits, add drives, or raise `disk_writes_per_day` if their endurance "
                "allows"
            )
            yield Finding(NOTE, "disk", message, remedy)
        elif response.report.rates.get("disk_skipped"):
            message = f"{node} evicts values before they are written to disk"
            remedy = "for more hits, add drives or raise `disk_write_bytes_per_s`"
            yield Finding(NOTE, "disk", message, remedy)
        if response.metric("disk_too_large_total"):
            remedy = "keep values within 64 MiB, and `disk_limit` at 2GiB or more"
            yield Finding(
                WARNING,
                "disk",
                f"{node} received values too large for its disk tier, and keeps them only in "
                "memory",
                remedy,
            )
        if corrupt := response.metric("disk_corrupt_total"):
            message = (
                f"{node} has found {counted(corrupt, 'corrupt block', 'corrupt blocks')} on its "
                "disk"
            )
            yield Finding(WARNING, "disk", message, "stop it and run `p2pkv disk check`")


def _drained(seen: Observation) -> Findings:
    for node, record in sorted((seen.view or View()).nodes.items()):
        if record.draining:
            remedy = f"to use it again, run `p2pkv drain {node} --undo`"
            yield Finding(NOTE, "nodes", f"{node} is drained or draining", remedy)


# -- engines


def _unshared(seen: Observation) -> Findings:
    """Reports the running engines that have equal weights, but cannot use each other's blocks."""
    running = [engine for engine in seen.listed_engines if engine.state is EngineStatus.RUNNING]
    firsts: dict[tuple[str, str], EngineReport] = {}
    for engine in running:
        firsts.setdefault((engine.tenant, engine.fingerprint), engine)
    pairs: dict[frozenset[object], tuple[EngineReport, EngineReport, str]] = {}
    for one in running:
        others = [(firsts.get((one.tenant, name)), how) for name, how in one.unshared.items()]
        first = firsts[one.tenant, one.fingerprint]
        if 0 != one.blocks_per_group != first.blocks_per_group != 0:
            how = f"blocks_per_group: {one.blocks_per_group}, not {first.blocks_per_group}"
            others.append((first, how))
        for other, how in others:
            # vLLM and SGLang never share blocks.
            if other and other.software.split()[:1] == one.software.split()[:1]:
                keys = ((e.tenant, e.fingerprint, e.blocks_per_group) for e in (one, other))
                pairs.setdefault(frozenset(keys), (one, other, how))
    for one, other, how in islice(pairs.values(), LISTED_MAX):
        message = (
            f"{one.title} and {other.title} have equal weights, but share no blocks, since they "
            f"differ in {how}"
        )
        remedy = (
            "make that equal, list it in `harmless_settings` if it does not affect the KV cache, "
            "or set a `namespace` if they are meant to share nothing"
        )
        yield Finding(WARNING, "engines", message, remedy)


_NEED_ETCD = (_dead, _restarting, _shut_out, _fenced, _unserved, _provisional, _copies, _load)
"""These rules' remedies are omitted while etcd is unavailable, because etcd must be fixed first."""
_RULES = (
    _silent,
    _dead,
    _starting,
    _restarting,
    _shut_out,
    _etcd_alarms,
    _etcd,
    _fenced,
    _take_over,
    _links,
    _rdma,
    _limits,
    _unserved,
    _provisional,
    _copies,
    _slow,
    _load,
    _memory,
    _oversized_shares,
    _kept_memory,
    _shared_memory,
    _disk,
    _values,
    _versions,
    _keys,
    _encryption,
    _drained,
    _unshared,
)
