"""Timeouts for the tests of adapters.

An adapter takes a late answer for a miss, and a busy machine answers late. So only the tests that
wait for a timeout have short ones, and they are marked ``timed``.
"""

import pytest

from p2pkv.adapters.cache import CacheConfig

PATIENT = CacheConfig(lookup_timeout_s=30, transfer_timeout_s=30, unsized_timeout_s=30)
PATIENT_ENVIRON = {"P2PKV_LOOKUP_TIMEOUT_S": "30", "P2PKV_TRANSFER_TIMEOUT_S": "30"}
"""These variables do the same for an adapter that reads its settings from the environment."""


def with_timeouts(config: CacheConfig) -> pytest.MarkDecorator:
    """Returns a mark that replaces a test's fixture ``cache_config``, which is PATIENT."""
    return pytest.mark.parametrize("cache_config", [config], ids=["short timeouts"])
