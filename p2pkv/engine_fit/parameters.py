"""Represents a function signature parsed from source, and checks calls against it. Does no I/O.

The engine compatibility check uses this to verify that an installed engine still accepts the
arguments that its adapter passes.
"""

from __future__ import annotations

import ast
from collections.abc import Sequence
from typing import NamedTuple


class Parameters(NamedTuple):
    """The parameters of a function, without ``self`` or ``cls``."""

    positional: tuple[str, ...]
    keyword_only: tuple[str, ...] = ()
    optional: frozenset[str] = frozenset()
    more_positional: bool = False
    more_keywords: bool = False

    @classmethod
    def of(cls, given: ast.arguments, *, is_bound: bool) -> Parameters:
        positional = [each.arg for each in (*given.posonlyargs, *given.args)]
        by_name = dict(zip((each.arg for each in given.kwonlyargs), given.kw_defaults, strict=True))
        optional = positional[len(positional) - len(given.defaults) :]
        optional += [name for name, default in by_name.items() if default is not None]
        return cls(
            tuple(positional[is_bound:]),
            tuple(by_name),
            frozenset(optional),
            given.vararg is not None,
            given.kwarg is not None,
        )

    @property
    def names(self) -> tuple[str, ...]:
        return (*self.positional, *self.keyword_only)

    def refusal(self, in_order: Sequence[str], by_name: Sequence[str]) -> str:
        """Returns why a call with these argument names would not bind correctly, or "".

        ``in_order`` are the positional arguments, and ``by_name`` the keyword arguments. A
        positional parameter may have been renamed, but must not have moved to another position.
        """
        if len(in_order) > len(self.positional) and not self.more_positional:
            return f"does not take {in_order[len(self.positional)]}"
        for name, there in zip(in_order, self.positional, strict=False):
            if name != there and name in self.names:
                return f"has {there} instead of {name}"
        if not self.more_keywords and (unknown := [n for n in by_name if n not in self.names]):
            return f"does not take {', '.join(unknown)}"
        given = {*self.positional[: len(in_order)], *by_name, *self.optional}
        missing = [name for name in self.names if name not in given]
        return f"needs {', '.join(missing)}" if missing else ""

    def refusal_in_place_of(self, base: Parameters) -> str:
        """Returns why this signature cannot override ``base``, or "" if it accepts its calls."""
        if base.more_keywords and not self.more_keywords:
            return "does not take further keywords"
        required = [name for name in base.positional if name not in base.optional]
        calls = (
            (base.positional, base.keyword_only),
            (required, base.keyword_only),
            ((), base.names),
        )
        return next(filter(None, (self.refusal(*call) for call in calls)), "")
