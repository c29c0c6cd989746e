"""What a node announces in its WELCOME."""

import msgspec

from p2pkv.config import NodeConfig
from p2pkv.protocol import wire
from p2pkv.server.requests.frontend import abilities_of


def test_the_welcome_has_the_abilities_that_0_12_reads() -> None:
    config = NodeConfig(hot_copies=True)
    sent = msgspec.msgpack.encode(abilities_of(config, has_rdma=True, has_dormant=False))
    found = msgspec.msgpack.decode(sent, type=dict[str, int])
    found.pop("clock_offset_ns", None)  # Not every kernel tells it.
    assert found.pop("host")
    for name in "key_bytes", "value_bytes", "batch_keys", "message_bytes", "inflight":
        assert found.pop(f"{name}_max") == getattr(config.limits, f"{name}_max")
    always = {"recalls": 1, "prunes": 1, "totals": 1, "cancels_prefetches": 0, "protocol": 3}
    assert found == always | {"pulls": 1, "dormant": 0, "disk": 0, "hot": 1, "encrypt": 0}


def test_an_ability_of_a_later_version_is_skipped() -> None:
    sent = msgspec.msgpack.encode({"disk": 1, "later": 1})
    assert msgspec.msgpack.decode(sent, type=wire.Abilities) == wire.Abilities(disk=1)
