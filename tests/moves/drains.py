"""Compares what ``p2pkv drain`` and its ``--check`` have said with what survived. Does no I/O."""

from typing import NamedTuple

from moves.room import FILL_MAX

LACK = "lack room"


class Drain(NamedTuple):
    node: str
    check_code: int
    check_text: str
    code: int
    text: str


class Outcome(NamedTuple):
    """What the drains of one event have cost."""

    has_room: bool
    """True if the guarantee says that nothing may be lost."""
    lost: int
    """The number of values that have lost a copy or their hard pin."""
    unexplained: int
    """The same, or 0 if the traffic's puts or another drain may have cost as much."""
    left_behind: int
    """The same, but only of values that a drain must report. Evictions fail no drain."""


class Context(NamedTuple):
    """What an event's losses are compared with."""

    has_room: bool
    placement: list
    on_disk: dict
    """The placement at the start, and by key the nodes that had a value only on disk then."""
    puts: list
    """The puts that have made nodes evict meanwhile."""
    evictions: int
    """The number of values that the remaining nodes without a large disk have evicted."""


def outcome_of(event, losses, allowance, context):
    has_room, before, on_disk, puts, evictions = context
    leaving = {node.name for node in event.leaving}
    own = [value for value in losses if before[value.bucket][0] in leaving]
    left = sum(value.is_hard and value.serial not in allowance.unpinned for value in own)
    # A full disk takes every block, and loses its oldest ones.
    cold = [value for value in own if leaving.intersection(on_disk.get(value.key, ()))]
    left += max(0, sum(value.serial not in allowance.overwritten for value in cold) - evictions)
    evicted = sum(value.extent * len(before[value.bucket]) for value in puts)
    evicted += bool(puts) * (1 - FILL_MAX) * sum(node.capacity for node in event.before)
    is_explained = len(leaving) > 1 or sum(value.extent for value in losses) <= evicted
    return Outcome(has_room, len(losses), 0 if is_explained else len(losses), left)


def disagreements(drains, outcome):
    """Yields a line for each verdict or exit code that the outcome contradicts."""
    for drain in drains:
        check, said = f"`drain {drain.node} --check` said {drain.check_text!r}", drain.text[-300:]
        if drain.check_code != (LACK in drain.check_text):
            yield f"{check}, and exited with {drain.check_code}"
        elif drain.check_code and outcome.has_room and not outcome.lost:
            yield f"{check}, but there was room, and nothing was lost"
        elif not drain.check_code and outcome.unexplained:
            yield f"{check}, but {outcome.unexplained} values were lost"
        if drain.code not in (0, 1) or (drain.code and not outcome.lost):
            yield f"`drain {drain.node}` exited with {drain.code}, but nothing was lost: {said!r}"
        elif outcome.unexplained and not (drain.code or LACK in drain.text):
            yield f"`drain {drain.node}` has silently lost {outcome.unexplained} values: {said!r}"
    if drains and outcome.left_behind and not any(drain.code for drain in drains):
        yield f"`drain` exited with 0, but left {outcome.left_behind} values behind"
