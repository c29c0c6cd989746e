"""The rule types that describe an adapter's dependencies on its engine.

The compatibility check evaluates these rules against the installed engine's source. Each rule has
an ``owner``, which is the path of the engine's module or class, such as
``vllm.v1.request:Request``. A rule applies from version ``since`` up to, but excluding, version
``before``. An optional API, which the adapter detects at run time in order to support older
versions, is listed with the version that introduced it. If a later version removes that API, the
check fails. Without the rule, the adapter would silently fall back to its behaviour for older
versions.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field

from p2pkv.engine_fit.sources import Definition, Sources

Version = tuple[int, ...]

USE = re.compile(r"(\w+)(?:\((.*?)\))?", re.DOTALL)


@dataclass(frozen=True)
class FitRule(ABC):
    owner: str
    _: KW_ONLY
    since: Version = ()
    before: Version | None = None

    def changes(self, sources: Sources, version: Version) -> list[str]:
        """Returns a phrase for each way in which the sources break this rule."""
        if version < self.since or (self.before is not None and version >= self.before):
            return []
        try:
            owner = sources.find(self.owner)
            if owner is None:
                return [f"{self.owner.replace(':', '.')} is gone"]
            return list(self._changes(owner, sources, version))
        except Exception as e:  # Nobody knows what the source of a future release holds.
            return [f"the source of {self._title} cannot be read ({e!r})"]

    @property
    def _title(self) -> str:
        return self.owner.rpartition(":")[2]

    @abstractmethod
    def _changes(self, owner: Definition, sources: Sources, version: Version) -> Iterator[str]: ...


@dataclass(frozen=True)
class Uses(FitRule):
    """Requires that the owner, a module or class, defines these space-separated ``names``.

    A name may include a call. ``free(request, now=)`` requires that ``free`` accepts one positional
    argument and the keyword ``now``. ``add(request=, ...)`` only requires a parameter named
    ``request``, which suffices for a wrapper that forwards all other arguments.
    """

    names: str = ""

    def _changes(self, owner: Definition, sources: Sources, version: Version) -> Iterator[str]:
        for use in USE.finditer(self.names):
            name, call = use.groups()
            member = sources.member(owner, name)
            if member is None:
                yield f"{self._title}.{name} is gone"
            elif call is not None and (refusal := _refusal(member, call, sources)):
                yield f"{self._title}.{name} {refusal}"


def _refusal(called: Definition, call: str, sources: Sources) -> str:
    """Returns why something cannot be called in this way, or ""."""
    if called.kind == "a coroutine":
        return "has become a coroutine"
    if called.is_property:
        return "has become a property"
    taken, arguments = sources.parameters(called), call.replace(",", " ").split()
    by_name = [each.removesuffix("=") for each in arguments if each.endswith("=")]
    if taken is None:
        return ""
    if "..." in arguments:
        missing = [name for name in by_name if name not in taken.names]
        return f"does not take {', '.join(missing)}" if missing else ""
    return taken.refusal([each for each in arguments if not each.endswith("=")], by_name)


@dataclass(frozen=True)
class Implements(FitRule):
    """Requires that the adapter's class ``by`` still implements the engine's base class.

    The base class is the ``owner``. Each public member of ``by`` is a *hook* (an override), unless
    it is listed in ``own``. The base class must define every hook with a compatible signature, and
    have no abstract member that ``by`` lacks. A new non-abstract member is allowed.
    """

    by: str
    own: str = ""
    hooks_since: Mapping[str, Version] = field(default_factory=dict)
    """The version that introduced each hook that the oldest supported version lacks."""
    also: tuple[str, ...] = ()
    """The paths of further base classes."""

    def hooks(self, sources: Sources) -> tuple[dict[str, Definition], dict[str, Definition]]:
        """Returns the engine's hooks and the adapter's, by their names."""

        def public(*paths: str) -> dict[str, Definition]:
            members: dict[str, Definition] = {}
            for path in paths:
                if owner := sources.find(path):
                    members |= sources.members(owner)
            return {name: each for name, each in members.items() if not name.startswith("_")}

        return public(*self.also, self.owner), public(self.by)

    def _changes(self, owner: Definition, sources: Sources, version: Version) -> Iterator[str]:
        theirs, ours = self.hooks(sources)
        for name, hook in theirs.items():
            if name not in ours:
                if hook.is_abstract:
                    yield f"{self._title} requires the new hook {name}"
            elif hook.kind != ours[name].kind:
                yield f"the hook {self._title}.{name} has become {hook.kind}"
            elif refusal := _refusal_as_hook(ours[name], hook, sources):
                yield f"the hook {self._title}.{name} has changed: the adapter's {refusal}"
        for name in ours:
            is_expected = name not in self.own.split() and version >= self.hooks_since.get(name, ())
            if is_expected and name not in theirs:
                yield f"the hook {self._title}.{name} is gone"


def _refusal_as_hook(ours: Definition, theirs: Definition, sources: Sources) -> str:
    taken, passed = sources.parameters(ours), sources.parameters(theirs)
    return taken.refusal_in_place_of(passed) if taken and passed else ""


@dataclass(frozen=True)
class Contains(FitRule):
    """Requires that the owner's source code contains these ``texts``, in this order.

    This verifies, for example, that the engine still calls a method that the adapter wraps.
    """

    texts: tuple[str, ...]

    def _changes(self, owner: Definition, sources: Sources, version: Version) -> Iterator[str]:
        places = list(map(owner.text.find, self.texts))
        for text, place in zip(self.texts, places, strict=True):
            if place < 0:
                yield f"{self._title} no longer has `{text}`"
        if min(places) >= 0 and places != sorted(places):
            yield f"{self._title} has changed the order of {', '.join(self.texts)}"


@dataclass(frozen=True)
class ContainsOnly(FitRule):
    """Requires that ``pattern`` matches in the owner's source, and finds only ``known`` names.

    This detects additions that the adapter does not handle, such as a new request field.
    """

    pattern: str
    known: str

    def _changes(self, owner: Definition, sources: Sources, version: Version) -> Iterator[str]:
        found, known = re.findall(self.pattern, owner.text), self.known.split()
        if not found:
            yield f"{self._title} no longer has {known[0]} or an equivalent"
        for name in found:
            if name not in known:
                yield f"{self._title} has {name}, which the adapter does not know"
