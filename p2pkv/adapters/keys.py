"""Builds the keys of KV blocks, which decide who shares them and which are stored together. Pure.

An engine names a block by a chained hash of all tokens up to its end, so equal names mean equal
prefixes. Two things are missing in that name. Blocks of another model, dtype or layout must not be
found under it: the *fingerprint* keeps them apart. And hashes scatter the blocks of a prompt
over all nodes, so the blocks of a run get one *tag*, the part of a key that decides
its place (see ``ring.route``).

::

    kv:{5f1d0c9a3b7e2d64.0.91ab03f2c4d5e687}4c0e…   key of a block
        fingerprint      | first hash of its run   its own hash, whole
                         rank

A prefix of 128 blocks has two runs of 64, hence two owners; different runs, and the ranks of one
run, spread over the cluster. All blocks of a run stand at multiples of ``blocks_per_group`` from
the start of the sequence, so everybody who knows the prefix finds the same tags.

That is a block's *hashed* place. A writer that chooses the node (``adapters.placement``) gives all
ranks one tag, with a number that makes it fall on that node::

    kv:{5f1d0c9a3b7e2d64.91ab03f2c4d5e687.7@host}0.4c0e…
                                          home   rank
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
"""The version of the keys' format. It rises whenever the same blocks get other keys."""
ENTRY_PREFIX = "kv-directory:"
HASHED = 0
"""This stands for the home of a block in its hashed place."""
HOME_MAX = 0xFFFE
OVERFLOW_HOME_MIN = 10_000
"""A writer takes the homes from this one on for nodes of other hosts, which so know such blocks."""
INTERIM_HOME_MIN = 40_000
"""It takes those from this one on while its own node is away. Such blocks are saved again by the
next engine that uses them and has a node."""

Text = Annotated[str, Limit(min_length=1, max_length=512)]
Count = Annotated[int, Limit(ge=1, le=1 << 20)]


class Fingerprint(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What two engines must have in common for one to read the other's blocks."""

    model: Text
    """The model's name and revision, or its architecture if ``extra`` has a digest of its weights.
    """
    dtype: Text
    """The type of the cache's elements."""
    block_tokens: Count
    """The number of tokens in a block."""
    layout: Text
    """How the bytes of a block are ordered, e.g. ``page_first``, with the engine's name if only
    that engine orders them so."""
    tensor_parallel: Count = 1
    pipeline_parallel: Count = 1
    context_parallel: Count = 1
    hash_seed: str = ""
    """The seed of the engine's block hashes. With another seed the same prefix has other hashes."""
    extra: tuple[tuple[str, str], ...] = ()
    """Whatever else must agree, as names and values; their order does not count."""

    def digest(self) -> str:
        """Returns 16 hexadecimal digits, the same on every machine and with every version of
        Python.
        """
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
    """The keys of one rank's blocks.

    ``blocks_per_group``: the blocks of a run that lie together. Raises InvalidArgument.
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
        """Returns the prefix of all keys of this fingerprint and any rank, for scans and
        deletes.
        """
        return self._head

    def of(self, chain: Sequence[bytes], start: int = 0, stop: int | None = None) -> list[bytes]:
        """Returns the keys of a sequence's blocks from ``start`` to ``stop``, or to its end.

        ``chain``: the hashes of the sequence's blocks from its very first on. Raises
        InvalidArgument for a hash that is empty or longer than 128 bytes, and for a range that is
        not within the chain.
        """
        return side_by_side([self], chain, start, stop)

    def of_group(self, first: bytes, blocks: Sequence[bytes]) -> list[bytes]:
        """Returns the keys of blocks of one run, given the hash of the run's ``first`` block."""
        return of_run([self], first, blocks)

    def stem(self, first: bytes) -> bytes:
        """Returns what the tags of a run have in common in all homes."""
        return f"{self.digest}.{_checked(first)[:TAG_HASH_BYTES].hex()}".encode()

    def entry_head(self, first: bytes) -> bytes:
        """Returns how the keys of a run's entries in the directory begin."""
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
    """Returns for each block its keys of all ranks, whose runs must be equally long. Otherwise as
    ``BlockKeys.of``."""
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
    """Returns for each block its keys of all ranks. Otherwise as ``BlockKeys.of_group``."""
    if home == HASHED and len(blocks) > (length := ranks[0].blocks_per_group):
        raise InvalidArgument(f"blocks: {len(blocks)}, limit blocks_per_group = {length}")
    heads = heads_of(ranks, first, home)
    if set(map(type, blocks)) != {bytes} or not all(blocks) or _longest(blocks) > HASH_BYTES_MAX:
        blocks = list(map(_checked, blocks))
    return [head + digits for digits in map(hexlify, blocks) for head in heads]


def heads_of(ranks: Sequence[BlockKeys], first: bytes, home: int) -> list[bytes]:
    """Returns for each rank what its keys in a run have before the digits of their own hash."""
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


__all__ = ["BlockKeys", "Fingerprint"]
