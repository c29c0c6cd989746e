from contextlib import ExitStack

import pytest
from storeside import Keyed


@pytest.fixture
def make():
    with ExitStack() as stack:
        yield lambda *memory, **limits: stack.enter_context(Keyed(*memory, **limits))


@pytest.fixture
def kv(make):
    """Room for 16 pages, four of them pinned."""
    return make()
