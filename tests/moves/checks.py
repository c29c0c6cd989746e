"""Compares the cluster with the model, and describes the differences."""

import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from moves.model import LOST, PINNED, Copy, Value, difference
from p2pkv.testing.waiting import POLL_S, TIMEOUT_S

READ_BYTES = 1 << 19
"""One batch reads about this much, which fits into the memory of any node."""


class Finding(NamedTuple):
    what: str
    value: Value
    copies: Sequence[Copy] = ()


def inspect(deployment, model, nodes):
    """Asks each node for its copies, which does not count as a read.

    Returns the findings, and the copies of each key. Forgets the values that have expired.
    """
    values, deleted = list(model.values.values()), list(model.deleted.values())
    deployment.wait_for_writes()
    copies = deployment.copies(values) | _copies_of_deleted(deployment, deleted)
    while deployment.has_moved():
        deployment.wait_for_rest(nodes)
        copies = deployment.copies(values) | _copies_of_deleted(deployment, deleted)
    present = {key for key in copies if any(copy.size is not None for copy in copies[key])}
    findings = [Finding("resurrected", v, copies[v.key]) for v in deleted if v.key in present]
    for value in values:
        if what := difference(value, copies[value.key]):
            findings.append(Finding(what, value, copies[value.key]))
        elif value.key not in present:
            model.delete(value)
    return findings, copies


def _copies_of_deleted(deployment, values):
    """Gives the backups time to apply a delete, which no metric shows."""
    copies, deadline = {}, time.monotonic() + TIMEOUT_S
    while values and time.monotonic() < deadline:
        copies |= deployment.copies(values)
        values = [v for v in values if any(c.size is not None for c in copies[v.key][1:])]
        time.sleep(POLL_S * bool(values))
    return copies


def pinned_bytes(deployment, values):
    """Returns a line for each node whose hard-pinned bytes are not those of these values."""
    least, most, placement = Counter(), Counter(), deployment.placement
    metrics, now = deployment.metrics(), time.monotonic()
    for value in filter(lambda value: value.is_hard, values):
        sizes = dict.fromkeys(placement[value.bucket], value.extent)
        most.update(sizes)
        least.update({} if value.may_have_expired(now) else sizes)
    return [
        f"{name} has {pinned:.0f} hard-pinned bytes instead of {most[name]}"
        for name, figures in metrics.items()
        if not least[name] <= (pinned := figures["hard_pinned_bytes"]) <= most[name]
    ]


def read(deployment, values, copies):
    """Compares the bytes of the values, and the TTLs of those that this loads from a disk."""
    findings = []
    # Those in memory come first, since a load may evict a value that no disk has.
    parts = ([v for v in values if copies[v.key][0].is_on_disk == on] for on in (False, True))
    for batch in (each for part in parts for each in _batches(part)):
        found = deployment.clients[batch[0].tenant].batch_get([value.key for value in batch])
        now = time.monotonic()
        loaded = deployment.copies([v for v in batch if copies[v.key][0].is_on_disk])
        for value, data in zip(batch, found, strict=True):
            primary = loaded.get(value.key, copies[value.key])[0]
            if data is None:
                # Loads rewrite old values on a disk, which may drop others that are still due.
                if primary.size is not None and not value.may_have_expired(now):
                    findings.append(Finding("could not read", value, _copies_of(deployment, value)))
            elif not value.matches(data):
                findings.append(Finding("returned wrong bytes for", value))
            elif (what := difference(value._replace(pin=""), [primary])) not in ("", LOST, PINNED):
                findings.append(Finding(what, value, [primary]))
    return findings


def _copies_of(deployment, value):
    return deployment.copies([value])[value.key]


def _batches(values):
    batch, size = [], 0
    for value in sorted(values, key=lambda value: value.tenant):
        if batch and (size + value.size > READ_BYTES or value.tenant != batch[0].tenant):
            yield batch
            batch, size = [], 0
        batch.append(value)
        size += value.size
    if batch:
        yield batch


def described(findings, before, after, on_disk):
    """Returns a line for each kind of finding.

    ``before`` and ``after`` are placements, and ``on_disk`` has the keys that were only on disk.
    """
    groups = defaultdict(list)
    for finding in findings:
        groups[finding.what].append(finding)
    lines = []
    for what, group in groups.items():
        values = [finding.value for finding in group]
        kinds = Counter(kind for v in values for kind in (v.style, v.pin, v.tenant) if kind)
        absent = [[c for c in finding.copies if c.size is None] for finding in group]
        kinds.update(copies[0].reason or "never stored" for copies in absent if copies)
        kinds.update("only on disk before" for value in values if value.key in on_disk)
        routes = Counter(_route(before[value.bucket], after[value.bucket]) for value in values)
        size = sum(value.size for value in values)
        lines.append(
            f"{what} {len(values)} values of {size >> 10} KiB ({_counted(kinds)}); "
            f"{_counted(routes, 5)}\n        {_example(group[0])}"
        )
    return lines


def _example(finding):
    value, found = finding.value, []
    for copy in finding.copies:
        facts = [
            f"nothing ({copy.reason or 'never stored'})" if copy.size is None else f"{copy.size} B",
            *copy.options,
        ]
        if copy.expires_s is not None:
            ttl_s = copy.between[0] + copy.expires_s - value.put_between[0]
            facts.append(f"TTL {ttl_s:.1f} s")
        found.append(" ".join(facts))
    put = [f"{value.size} B", "write_once" * value.write_once, value.pin]
    put += [f"TTL {value.ttl_s:.1f} s"] if value.ttl_s else []
    text = f"{value.key.decode()} in bucket {value.bucket} was put as {' '.join(filter(None, put))}"
    return f"{text}; its nodes have {' and '.join(found)}" if found else text


def _route(old, new):
    if set(old) == set(new):
        return f"staying on {'+'.join(sorted(old))}"
    return f"from {'+'.join(sorted(old))} to {'+'.join(sorted(new))}"


def _counted(counter, most=None):
    return ", ".join(f"{count} {name}" for name, count in counter.most_common(most))
