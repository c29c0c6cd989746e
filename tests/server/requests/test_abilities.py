"""What a node announces in its WELCOME."""

import msgspec

from p2pkv.config import NodeConfig
from p2pkv.protocol import wire
from p2pkv.server.requests.frontend import abilities_of


def test_the_welcome_has_the_abilities_that_0_11_reads() -> None:
    config = NodeConfig(hot_copies=True)
    sent = msgspec.msgpack.encode(abilities_of(config, has_rdma=True, has_dormant=False))
    found = msgspec.msgpack.decode(sent, type=dict[str, int])
    found.pop("clock_offset_ns", None)  # Not every kernel tells it.
    assert found.pop("host")
    for name in "key_bytes", "value_bytes", "batch_keys", "message_bytes", "inflight":
        assert found.pop(f"{name}_max") == getattr(config.limits, f"{name}_max")
    always = {"hosts": 1, "tombstones": 1, "touches": 1, "recalls": 1, "protocol": 2}
    assert found.pop("prunes") == found.pop("totals") == 1
    assert (found.pop("bounded_gets"), found.pop("cancels_prefetches")) == (1, 0)
    assert found == always | {"pulls": 1, "dormant": 0, "disk": 0, "hot": 1, "encrypt": 0}


def test_an_ability_of_a_later_version_is_skipped() -> None:
    sent = msgspec.msgpack.encode({"disk": 1, "later": 1})
    assert msgspec.msgpack.decode(sent, type=wire.Abilities) == wire.Abilities(disk=1)
