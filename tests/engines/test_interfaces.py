"""The signatures of the adapters' methods against those of the installed engine's base classes.

The fit tests reach only the methods that a save and a load go through. An engine calls others
rarely, such as at a reset, and a change of their arguments would otherwise first show at a user's.
"""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable, Iterator
from inspect import Parameter
from typing import Any

import pytest

pytestmark = pytest.mark.filterwarnings("default")

ADAPTERS = {
    "vllm": ["P2PKVConnector", "P2PKVTier"],
    "sglang": ["P2PKVStorage"],
    "lmcache": ["P2PKVL2Adapter", "P2PKVConnector", "P2PKVConnectorAdapter"],
}
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


@pytest.mark.parametrize(
    ("engine", "name"),
    [
        pytest.param(engine, name, marks=getattr(pytest.mark, engine))
        for engine, names in ADAPTERS.items()
        for name in names
    ],
)
@pytest.mark.usefixtures("importable")
def test_an_adapter_takes_all_that_its_engine_passes(engine: str, name: str) -> None:
    adapter = getattr(importlib.import_module(f"p2pkv.adapters.{engine}"), name)
    assert not getattr(adapter, "__abstractmethods__", None)
    pairs = [
        (method, theirs, ours)
        for base in adapter.__mro__
        if base.__module__.startswith(f"{engine}.")
        for method, theirs in inspect.getmembers(base, inspect.isroutine)
        if not method.startswith("__")
        and (ours := getattr(adapter, method)).__module__.startswith("p2pkv.")
    ]
    assert pairs
    assert [f"{method} {d}" for method, *both in pairs for d in differences(*both)] == []


def differences(theirs: Callable[..., Any], ours: Callable[..., Any]) -> Iterator[str]:
    """Yields the reasons for which a call that suits ``theirs`` may not suit ``ours``."""
    if inspect.iscoroutinefunction(theirs) != inspect.iscoroutinefunction(ours):
        yield "is async on one side only"
    passed = inspect.signature(theirs).parameters.values()
    taken = inspect.signature(ours)
    in_order = [p.name for p in passed if p.kind in POSITIONAL]
    by_name = [p.name for p in passed if p.kind in (p.KEYWORD_ONLY, p.VAR_KEYWORD)]
    required = [p.name for p in passed if p.kind in POSITIONAL and p.default is p.empty]
    for args, keywords in (in_order, by_name), (required, by_name), ([], in_order + by_name):
        try:
            taken.bind(*args, **dict.fromkeys(keywords))
        except TypeError as e:
            yield f"does not take {[*args, *keywords]}: {e}"
            return
    for name, ours_there in zip(in_order, taken.parameters.values(), strict=False):
        if ours_there.kind in POSITIONAL and ours_there.name != name:
            yield f"has {ours_there.name} in the place of {name}"


@pytest.mark.parametrize(
    ("theirs", "ours", "fits"),
    [
        (lambda a, b=1: 0, lambda a, b=2, c=3: 0, True),
        (lambda a: 0, lambda *args, **kwargs: 0, True),
        (lambda a: 0, lambda b: 0, False),
        (lambda a, b: 0, lambda b, a: 0, False),
        (lambda a=1: 0, lambda a: 0, False),
        (lambda: 0, lambda a: 0, False),
        (lambda *, a: 0, lambda: 0, False),
        (lambda **keywords: 0, lambda: 0, False),
    ],
)
def test_the_comparison_itself(theirs: Any, ours: Any, fits: bool) -> None:
    assert (list(differences(theirs, ours)) == []) == fits
