"""A base class for objects that rebuild their connections after a fork or after unpickling."""

from __future__ import annotations

import threading
from typing import Any, ClassVar
from weakref import WeakValueDictionary

from p2pkv.host.forks import after_fork

_lock = threading.RLock()
_followed: WeakValueDictionary[int, PerProcess] = WeakValueDictionary()
_inherited: list[dict[str, Any]] = []
"""Keeps the parent's objects alive in a child, where their finalizers could disturb the parent."""


class PerProcess:
    """Removes the attributes in ``_PER_PROCESS`` from forked children and from pickles.

    The first access to any of them then calls ``_reopen``. That is thread-safe, and a child that
    never uses the object pays nothing.
    """

    _PER_PROCESS: ClassVar[tuple[str, ...]] = ()
    _of_parent: dict[str, Any] | None = None
    """The values of the ``_PER_PROCESS`` attributes before the fork."""

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        for name in vars(cls).get("_PER_PROCESS", ()):
            setattr(cls, name, _Reopening(name))

    def _reopen(self) -> None:
        """Recreates all ``_PER_PROCESS`` attributes atomically, as readers take no lock."""
        raise NotImplementedError

    def _follow_forks(self) -> None:
        _followed[id(self)] = self

    def __getstate__(self) -> dict[str, Any]:
        local = {*self._PER_PROCESS, "_of_parent"}
        return {name: value for name, value in vars(self).items() if name not in local}


class _Reopening:
    """A non-data descriptor, which only runs while the instance lacks the attribute."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: PerProcess | None, owner: type | None = None) -> Any:
        if instance is None:
            return self
        with _lock:
            if self._name not in vars(instance):
                instance._reopen()
        return vars(instance)[self._name]


def _in_child() -> None:
    global _lock
    _lock = threading.RLock()
    for instance in list(_followed.values()):
        state = vars(instance)
        instance._of_parent = {name: state.pop(name, None) for name in instance._PER_PROCESS}
        _inherited.append(instance._of_parent)
    _followed.clear()


after_fork(_in_child)
