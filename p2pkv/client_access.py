"""The internal client interface that engine adapters use in addition to the public API.

Adapters import the client's internal types and helpers from here too, so ``__all__`` lists all that
they depend on. An adapter may also read ``Client.router``, set ``Client.offers_prompts``, and pass
``PinRules`` as a put's ``soft_pin``. An adapter sets no other attribute of a client, and uses none
of its private attributes. This interface may change in any release.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, TypeVar, cast

from p2pkv import clock, ring
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.calls.operations import mailboxes
from p2pkv.calls.operations.admission_requests import PromptOffer, PromptSpan
from p2pkv.calls.operations.arguments import OFFSET_MAX, Key, PinRules, encode_prefix
from p2pkv.calls.operations.cache_reads import CacheReads, Unconfirmed
from p2pkv.calls.operations.neighbourhood import (
    NEIGHBOURS,
    RANK_DESCRIPTORS_MAX,
    SCHEDULER_DESCRIPTORS_MAX,
)
from p2pkv.calls.operations.node_reports import hosts_of, stats_of
from p2pkv.calls.operations.piece_tables import PieceTable, is_block
from p2pkv.calls.operations.registered_memory import (
    DevicePool,
    RegisteredMemory,
    check_mapped,
    is_place,
)
from p2pkv.calls.operations.removals import RemovalCursor, RemovedKeys
from p2pkv.calls.operations.routing import (
    ASK,
    NOT_IN_MEMORY,
    THERE,
    CallContext,
    Router,
    RoutingTable,
)
from p2pkv.calls.operations.touch_requests import Prompts
from p2pkv.calls.tensors import arrays, cuda
from p2pkv.calls.tensors.device_buffers import COPY_STREAM, of_parts
from p2pkv.calls.tensors.device_calls import TIMEOUT_MIN_S
from p2pkv.calls.tensors.header import HEADER_BYTES_MAX, TensorHeader, decode, measure
from p2pkv.calls.tensors.local_values import LocalValues
from p2pkv.calls.tensors.page_tables import REGISTERED_BYTES_MIN, registration_limit
from p2pkv.calls.tensors.registrar import BYTES_PER_TABLE_BYTE, ArenaRegistrar
from p2pkv.calls.tensors.staging import Uploads, keep_stages
from p2pkv.client import Client
from p2pkv.protocol.requests import Operation
from p2pkv.types import Member

__all__ = [
    "ASK",
    "BYTES_PER_TABLE_BYTE",
    "COPY_STREAM",
    "HEADER_BYTES_MAX",
    "NEIGHBOURS",
    "NOT_IN_MEMORY",
    "OFFSET_MAX",
    "RANK_DESCRIPTORS_MAX",
    "REGISTERED_BYTES_MIN",
    "SCHEDULER_DESCRIPTORS_MAX",
    "THERE",
    "TIMEOUT_MIN_S",
    "ArenaRegistrar",
    "CacheReads",
    "CallContext",
    "ClientAccess",
    "DevicePool",
    "Key",
    "LocalValues",
    "PieceTable",
    "PinRules",
    "PromptOffer",
    "PromptSpan",
    "Prompts",
    "RegisteredMemory",
    "RemovalCursor",
    "RemovedKeys",
    "Router",
    "RoutingTable",
    "TensorHeader",
    "Unconfirmed",
    "Uploads",
    "arrays",
    "check_mapped",
    "cuda",
    "decode",
    "hosts_of",
    "is_block",
    "is_place",
    "keep_stages",
    "mailboxes",
    "measure",
    "of_parts",
    "registration_limit",
    "stats_of",
]

T = TypeVar("T")

SAMPLED_KEYS_MAX = 512
"""This many keys of a call are enough to tell which nodes it uses."""


class ClientAccess:
    """A stateless, thread-safe accessor for a client's internals."""

    def __init__(self, client: Client) -> None:
        self._client = client

    @property
    def saves_blocks(self) -> bool:
        """True if the client stores an engine's KV blocks, which belong in memory.

        A block that is only on disk then counts as missing for touches and ``batch_put_from``.
        """
        return self._client._saves_blocks

    @saves_blocks.setter
    def saves_blocks(self, value: bool) -> None:
        self._client._saves_blocks = value

    def refresh_prefetched_keys(self) -> None:
        """Makes the client's ``batch_exists`` with ``prefetch`` set ``Exists.refreshes``."""
        self._client._refreshes = True

    def reading(self, reads: CacheReads) -> Client:
        """Returns a client that reads by these rules, and shares all else with this one."""
        # The client comes last, because using the others reopens a client that was forked or
        # unpickled.
        ops, fast_path, view = _shallow_copies(
            self._client._ops, self._client._direct, self._client
        )
        view._ops, view._direct = ops, fast_path
        view._ops.reads = view._direct.reads = reads
        return cast("Client", view)

    def run(self, operation: Callable[[CallContext], Operation[T]], timeout_s: float) -> T:
        """Runs one of ``p2pkv.calls.operations`` in the calling thread. Raises P2PKVError."""
        return self._client._driver.run(operation(self._client._ops.context(timeout_s)))

    def stored_prefix(self, prefix: Key) -> bytes:
        """Returns a prefix as the nodes know it. Raises InvalidArgument."""
        return encode_prefix(prefix, self._client._ops.limits, self._client.router.tenant)

    def ttls_and_pins(self, keys: Sequence[Key]) -> list[tuple[float | None, int]]:
        """Returns what ``batch_ttl`` does, each with the key's ``wire.PINS``."""
        return self._client._driver.run(self._client._ops.ttls_and_pins(keys))

    def buckets(self, keys: Sequence[Key]) -> Sequence[int]:
        """Returns the bucket of each key. The client must know a ring."""
        table = self._client.router.table
        assert table is not None
        return ring.buckets_of(self._client._ops.stored_keys(keys), table.bucket_count)

    @property
    def asks_backups(self) -> bool:
        """Returns True if the ring has backups, and the client may read from them."""
        table = self._client.router.table
        return bool(table and table.backups and self._client._ops.any_copy)

    # -- memory

    @property
    def memory(self) -> RegisteredMemory:
        return self._client._ops.memory

    def has_mapped(self, key: Key) -> bool:
        """Returns True if the client has mapped the memory of this key's node."""
        ops = self._client._ops
        return any(ops.memories([ops.stored_key(key)]))

    def transport_of(self, key: Key) -> str:
        """Returns how values travel to this key's node: shm, ucx or tcp, or "" if not known."""
        if self.has_mapped(key):
            return "shm"
        (place,), driver = self._client.locate([key]), self._client._driver
        path = driver.path_to(place.member) if place and isinstance(driver, SocketDriver) else ""
        return "" if path == "zmq" else path

    def local_values(self, keys: Sequence[Key], size: int) -> LocalValues:
        """Locates values of this size in the local nodes' memory, for copies to a GPU."""
        ops = self._client._ops
        return LocalValues(ops, ops.stored_keys(keys), size)

    @property
    def copies_from_index(self) -> bool:
        """Returns True if ``copy_from_index`` is worthwhile. A client that verifies checksums would
        do that on one thread only."""
        return bool(self._client.router.published) and not self._client._ops.verifies_all

    def copy_from_index(self, keys: list[bytes], targets: list[Any], threads: int) -> list[Any]:
        """Copies values from this host's nodes. Returns the size of each, or None."""
        ops = self._client._ops
        assert ops.router.published is not None
        stored = ops.stored_keys(keys) if ops.router.tenant else keys  # Native code checks them.
        return ops.router.published.copy(stored, targets, ops.memory.pools, threads)

    # -- connections

    def limit_connections(self, descriptors_max: int) -> None:
        """Makes the client keep few connections, and fetch the ring less often."""
        self._client.router.neighbourhood.limit(descriptors_max)

    def follow(self, nodes: frozenset[Member]) -> None:
        """Sets the nodes that the engine polls regularly."""
        self._client.router.neighbourhood.followed = nodes

    def note_own(self, nodes: Collection[Member]) -> None:
        """Sets the engine's local nodes."""
        self._client.router.neighbourhood.own = frozenset(member.node for member in nodes)

    def keep_connections(self, keys: Sequence[Key], nodes_min: int = 1) -> None:
        """Exempts these blocks' nodes from the connection limit, provided that the blocks span at
        least ``nodes_min`` nodes."""
        router, table = self._client.router, self._client.router.table
        if table and router.neighbourhood.descriptors_max and len(table.members) > nodes_min:
            buckets = set(self.buckets(keys[:: len(keys) // SAMPLED_KEYS_MAX + 1]))
            if len(nodes := set(filter(None, map(table.owner, buckets)))) >= nodes_min:
                if table.backups:
                    nodes.update(table.members[i] for b in buckets for i in table.backups[b])
                router.neighbourhood.note_blocks(nodes, clock.monotonic())


def _shallow_copies(*originals: Any) -> list[Any]:
    """``copy.copy`` would give a client new connections, and is several times slower."""
    copies = []
    for original in originals:
        copies.append(copy := object.__new__(type(original)))
        copy.__dict__ = original.__dict__.copy()
    return copies
