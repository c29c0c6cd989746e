"""When a member creates etcd's cluster, joins it, or gives it up. Pure.

Members are numbered from 0. One without data is *empty*, and tells that to the others. Silence
never counts as being empty, so a partition makes nobody create or give up a cluster.

An empty member has forgotten its votes, so it always joins under a new id. A cluster whose other
members are no majority can therefore never decide again, and they delete their data too. When all
are empty, member 0 creates a new cluster, to which the nodes write their records back.

*Two clusters never serve at once.* While member 0 is empty, it sees each other member empty. When
it saw the first, the remaining one was no majority, since only member 0 is ever a cluster by
itself. So nobody can have joined the former cluster since.
"""

from __future__ import annotations

from collections.abc import Set

SIZE = 3


def may_create(me: int, empty: Set[int]) -> bool:
    """Returns True if the empty member ``me`` is to create a new cluster."""
    return me == 0 and empty >= set(range(1, SIZE))


def may_join(me: int, listed: Set[int]) -> bool:
    """Returns True if the empty member ``me`` may join a cluster of the ``listed`` members.

    Only member 1 joins a new cluster, because two that were added together could not start.
    """
    return me == 1 or len(listed) > 1


def is_lost(listed: Set[int], empty: Set[int]) -> bool:
    """Returns True if a cluster of the ``listed`` members can never have a majority again."""
    return bool(listed) and 2 * len(listed - empty) <= len(listed)
