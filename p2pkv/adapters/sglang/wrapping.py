"""Monkey-patches a method of an SGLang object with a hook that runs before or after it.

The wrappers forward all arguments unchanged. The hook receives one list: the positional arguments,
followed by the values of the keyword arguments in call order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

Added = Callable[[Sequence[Any]], object]


def precede(owner: Any, name: str, before: Added) -> None:
    method = getattr(owner, name)

    def preceded(*arguments: Any, **keywords: Any) -> Any:
        before([*arguments, *keywords.values()])
        return method(*arguments, **keywords)

    setattr(owner, name, preceded)


def follow(owner: Any, name: str, after: Added) -> None:
    method = getattr(owner, name)

    def followed(*arguments: Any, **keywords: Any) -> Any:
        result = method(*arguments, **keywords)
        after([*arguments, *keywords.values()])
        return result

    setattr(owner, name, followed)
