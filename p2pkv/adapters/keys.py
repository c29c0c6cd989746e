"""Builds the keys of KV blocks, which determine who shares a block and where it is stored.

An engine identifies a block by a chained hash of all tokens up to the block's end, so equal hashes
mean equal prefixes. A key adds two things to that hash. The *fingerprint* separates the blocks of
different models, dtypes and layouts. The *hash tag*, in braces, selects the bucket, which is a
partition of the key space served by one node (see ``ring.route``). A *run* of consecutive blocks
shares one tag, because a prompt would otherwise be scattered over all nodes.

    kv:{5f1d0c9a3b7e2d64.0.91ab03f2c4d5e687}4c0e…
        fingerprint      | run's first hash   block's full hash
                         rank

With ``blocks_per_group = 64``, a prefix of 128 blocks has two runs, which are placed independently.
The tag includes the rank, so each rank's part of a run is placed independently too. Runs start at
multiples of ``blocks_per_group`` from the start of the sequence, so all engines derive the same
tags from the same prefix.

With the key above, the block is *placed by hash*: the writer has no influence on its node. A writer
that chooses the node (see ``adapters.placement``) instead moves the rank out of the tag. It adds a
*home*, which is a number chosen so that the tag hashes to that node, and the literal suffix
``@host``, which marks such keys.

    kv:{5f1d0c9a3b7e2d64.91ab03f2c4d5e687.7@host}0.4c0e…
                                          home   rank

Does no I/O.
"""

from __future__ import annotations

from binascii import hexlify
from collections.abc import Sequence
from typing import Annotated, Any

import msgspec
import xxhash
from msgspec import Meta as Limit

from p2pkv.errors import InvalidArgument
from p2pkv.ring import PLACED as PLACED

PREFIX = "kv:"
TAG_HASH_BYTES = 8
"""A tag has this many bytes of its run's first hash.

That is enough to spread the runs, and each block's whole hash is in its key anyway.
"""
HASH_BYTES_MAX = 128
FORMAT = 1
"""The key format version. Increment it whenever the key of a given block changes."""
ENTRY_PREFIX = "kv-directory:"
HASHED = 0
"""The home of a block that is placed by hash."""
HOME_MAX = 0xFFFE
OVERFLOW_HOME_MIN = 10_000
"""Homes from this number up mark overflow blocks, which an engine has saved on another host. This
lets a node distinguish them from its own host's blocks.
"""
INTERIM_HOME_MIN = 40_000
"""Homes from this number up are used while the writer's local node is unavailable. Such blocks are
saved again by the next engine that uses them and has a local node."""

Text = Annotated[str, Limit(min_length=1, max_length=512)]
Count = Annotated[int, Limit(ge=1, le=1 << 20)]


class Fingerprint(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The properties that must match for two engines to share KV blocks.

    ``BlockKeys`` puts a digest of these fields into every key, so an engine never finds the blocks
    of an engine with a different fingerprint.
    """

    model: Text
    """The model's name and revision, or its architecture if ``extra`` has a digest of its weights.
    """
    dtype: Text
    """The data type of the KV cache's elements."""
    block_tokens: Count
    """The number of tokens in a block."""
    layout: Text
    """The memory layout of a block, such as ``page_first``. Include the engine's name if the layout
    is specific to that engine."""
    tensor_parallel: Count = 1
    pipeline_parallel: Count = 1
    context_parallel: Count = 1
    hash_seed: str = ""
    """The seed of the engine's block hashes. Different seeds give a prefix different hashes."""
    extra: tuple[tuple[str, str], ...] = ()
    """Further properties that must match, as (name, value) pairs in any order."""

    def digest(self) -> str:
        """Returns a hash of all fields as 16 hex digits, stable across machines and Python
        versions."""
        fields = msgspec.structs.asdict(self)
        fields["extra"] = sorted(self.extra)
        return xxhash.xxh3_64_hexdigest(_encoder.encode([FORMAT, *fields.values()]))

    def differences(self, other: Fingerprint) -> list[str]:
        """Returns a line for each field in which the other fingerprint differs."""
        mine, theirs = msgspec.structs.asdict(self), msgspec.structs.asdict(other)
        mine["extra"] = sorted(set(self.extra) - set(other.extra))
        theirs["extra"] = sorted(set(other.extra) - set(self.extra))
        return [f"{n}: {mine[n]!r}, not {theirs[n]!r}" for n in mine if mine[n] != theirs[n]]


_encoder = msgspec.msgpack.Encoder()


class BlockKeys:
    """Builds the store keys for one rank's KV blocks.

    A key combines the fingerprint, the rank and the block's hash. Each *run* of
    ``blocks_per_group`` consecutive blocks maps to one bucket, and is thus stored on one node.
    Raises ``InvalidArgument`` if an argument or a fingerprint field is out of range.
    """

    __slots__ = ("_head", "_tagged", "blocks_per_group", "digest", "fingerprint", "rank")

    def __init__(self, fingerprint: Fingerprint, rank: int = 0, blocks_per_group: int = 64) -> None:
        _check_fingerprint(fingerprint)
        self.rank = _at_least("rank", rank, 0)
        self.blocks_per_group = _at_least("blocks_per_group", blocks_per_group, 1)
        self.fingerprint = fingerprint
        self.digest = fingerprint.digest()
        self._head = f"{PREFIX}{{{self.digest}."
        self._tagged = f"{self._head}{rank}."

    @property
    def prefix(self) -> str:
        """The key prefix shared by all ranks of this fingerprint, for scans and deletes."""
        return self._head

    def of(self, chain: Sequence[bytes], start: int = 0, stop: int | None = None) -> list[bytes]:
        """Returns the keys of a sequence's blocks from ``start`` to ``stop``, or to its end.

        ``chain`` lists the sequence's block hashes, starting with its first block. Raises
        ``InvalidArgument`` for a hash that is empty or longer than 128 bytes, and for a range that
        is not within the chain.
        """
        return side_by_side([self], chain, start, stop)

    def of_group(self, first: bytes, blocks: Sequence[bytes]) -> list[bytes]:
        """Returns the keys of blocks of one run, given the hash of the run's ``first`` block."""
        return of_run([self], first, blocks)

    def stem(self, first: bytes) -> bytes:
        """Returns the part of a run's hash tag that is the same on whichever node the run is
        placed."""
        return f"{self.digest}.{_checked(first)[:TAG_HASH_BYTES].hex()}".encode()

    def entry_head(self, first: bytes) -> bytes:
        """Returns the key prefix of a run's directory entries."""
        return ENTRY_PREFIX.encode() + self._head_of(first)[len(PREFIX) :]

    def _head_of(self, first: bytes) -> bytes:
        return f"{self._tagged}{_checked(first)[:TAG_HASH_BYTES].hex()}}}".encode()


def placed_tag(stem: bytes, home: int) -> bytes:
    return b"%s.%d%s" % (stem, home, PLACED)


def home_of(key: bytes) -> int:
    """Returns the home in a block's key."""
    stem_and_home, is_placed, _ = key.partition(PLACED + b"}")
    return int(stem_and_home.rpartition(b".")[2]) if is_placed else HASHED


def side_by_side(
    ranks: Sequence[BlockKeys], chain: Sequence[bytes], start: int = 0, stop: int | None = None
) -> list[bytes]:
    """Like ``BlockKeys.of`` for several ranks. Keys are ordered by block and then by rank.

    All ranks must have the same ``blocks_per_group``.
    """
    stop = len(chain) if stop is None else stop
    if not 0 <= start <= stop <= len(chain):
        raise InvalidArgument(f"blocks {start} to {stop}: the chain has {len(chain)}")
    length, keys = ranks[0].blocks_per_group, list[bytes]()
    for run in range(start - start % length, stop, length):
        keys += of_run(ranks, chain[run], chain[max(run, start) : min(run + length, stop)])
    return keys


def of_run(
    ranks: Sequence[BlockKeys], first: bytes, blocks: Sequence[bytes], home: int = HASHED
) -> list[bytes]:
    """Like ``BlockKeys.of_group`` for several ranks. Keys are ordered by block, then by rank."""
    if home == HASHED and len(blocks) > (length := ranks[0].blocks_per_group):
        raise InvalidArgument(f"blocks: {len(blocks)}, limit blocks_per_group = {length}")
    heads = heads_of(ranks, first, home)
    if set(map(type, blocks)) != {bytes} or not all(blocks) or _longest(blocks) > HASH_BYTES_MAX:
        blocks = list(map(_checked, blocks))
    return [head + digits for digits in map(hexlify, blocks) for head in heads]


def heads_of(ranks: Sequence[BlockKeys], first: bytes, home: int) -> list[bytes]:
    """Returns each rank's key prefix for a run, to which a block's hash is appended."""
    if home == HASHED:
        return [rank._head_of(first) for rank in ranks]
    tagged = b"%s{%s}" % (PREFIX.encode(), placed_tag(ranks[0].stem(first), home))
    return [b"%s%d." % (tagged, rank.rank) for rank in ranks]


def _longest(blocks: Sequence[bytes]) -> int:
    return max(map(len, blocks))


def _checked(block: Any) -> bytes:
    if not isinstance(block, bytes):
        raise InvalidArgument(f"block hash: must be bytes, not {type(block).__name__}")
    if not 0 < len(block) <= HASH_BYTES_MAX:
        raise InvalidArgument(f"block hash: {len(block)} bytes, must be 1 to {HASH_BYTES_MAX}")
    return block


def _check_fingerprint(fingerprint: Fingerprint) -> None:
    """Raises InvalidArgument for a field out of its limits, which the constructor does
    not check.
    """
    try:
        msgspec.convert(msgspec.to_builtins(fingerprint), Fingerprint)
    except msgspec.ValidationError as e:
        raise InvalidArgument(f"fingerprint: {e}") from None


def _at_least(name: str, value: Any, low: int) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= 1 << 20:
        raise InvalidArgument(f"{name} = {value!r}: must be a whole number from {low} to {1 << 20}")
    return value
