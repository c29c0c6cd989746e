"""The simulator's mistakes can be planted in today's code. Only the long tier searches for them."""

import re
from pathlib import Path

import pytest
from simulators.replication.mutants import MUTANTS, SWITCHES, planted

from p2pkv import _native


@pytest.mark.parametrize("name", sorted(MUTANTS))
def test_a_mutant_replaces_names_that_exist(name: str) -> None:
    with planted(name):  # It raises KeyError for a name that its class does not have.
        pass


def test_the_switches_are_those_in_the_native_code() -> None:
    sources = [path.read_text() for path in Path(_native.__file__).parent.rglob("*.[ch]")]
    assert set(re.findall(r"(?<!#define )MUTANT\((\w+)\)", "".join(sources))) == set(SWITCHES)
