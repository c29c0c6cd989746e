"""Finds tables that keep growing, by counting the items in the containers of p2pkv's objects."""

import gc
from collections import Counter, deque
from types import BuiltinFunctionType, FunctionType, ModuleType

CONTAINERS = dict, list, set, frozenset, deque, tuple


def _attributes(owner):
    names = [n for kind in type(owner).__mro__ for n in getattr(kind, "__slots__", ())]
    return {n: getattr(owner, n, None) for n in names} | getattr(owner, "__dict__", {})


def _items(container, depth=2):
    if isinstance(container, tuple) or getattr(container, "maxlen", None):
        return 0
    inner = list(container.values() if isinstance(container, dict) else container)
    nested = (item for item in inner if depth and isinstance(item, CONTAINERS))
    return len(inner) + sum(_items(item, depth - 1) for item in nested)


def item_counts(root):
    """Returns the number of items for each ``Class.attribute`` that is reachable from ``root``."""
    counts, seen, queue = Counter(), {id(root)}, [root]
    while queue:
        owner = queue.pop()
        if type(owner).__module__.startswith("p2pkv."):
            for name, value in _attributes(owner).items():
                if isinstance(value, CONTAINERS):
                    counts[f"{type(owner).__name__}.{name}"] += _items(value)
        elif isinstance(owner, FunctionType):
            owner = owner.__closure__  # Its globals would lead to the whole process.
        elif not (isinstance(owner, CONTAINERS) or type(owner).__name__ in ("method", "cell")):
            continue
        for other in gc.get_referents(owner):
            is_global = isinstance(other, type | ModuleType | BuiltinFunctionType)
            if not is_global and id(other) not in seen:
                seen.add(id(other))
                queue.append(other)
    return counts


def grown(before, after, by):
    """Returns the containers that have gained at least ``by`` items."""
    return {name: (before[name], after[name]) for name in after if after[name] - before[name] >= by}
