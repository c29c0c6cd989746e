"""Reads the traces that the benchmarks replay.

A trace has Mooncake's format: lines of JSON with "timestamp" (ms), "input_length" and "hash_ids"
(one for 512 tokens). It may be compressed by xz.
"""

from __future__ import annotations

import argparse
import lzma
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from p2pkv import clock
from p2pkv.config.config_syntax import decode

T = TypeVar("T")
TRACE_BLOCK_TOKENS = 512


class Request(NamedTuple):
    now: int
    tokens: int
    keys: list[bytes]


class Row(msgspec.Struct):
    timestamp: float
    input_length: int
    hash_ids: list[int]
    output_length: int = 0


def read_rows(path: Path) -> Iterator[Row]:
    """Raises ValueError, which names the line."""
    content = lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
    for number, line in enumerate(decode(content).splitlines(), 1):
        try:
            if line.strip():
                yield msgspec.json.decode(line, type=Row, strict=False)
        except msgspec.DecodeError as e:
            raise ValueError(f"line {number}: {e}") from None


def read_trace(path: Path, block_tokens: int, salt: int) -> Iterator[Request]:
    parts = range(TRACE_BLOCK_TOKENS // block_tokens)
    for number, row in enumerate(read_rows(path)):
        keys = [b"%d/%d/%d" % (salt, block, part) for block in row.hash_ids for part in parts]
        now, tokens = clock.seconds(1 + row.timestamp / 1000), row.input_length
        yield Request(now + number, tokens, keys[: tokens // block_tokens])  # no two at once


def read_whole_blocks(path: Path) -> Iterator[Request]:
    """Yields the requests that fill at least one of the trace's own blocks."""
    return (request for request in read_trace(path, TRACE_BLOCK_TOKENS, salt=0) if request.keys)


def read_or_exit(
    parser: argparse.ArgumentParser, path: Path, read: Callable[[Path], Iterable[T]]
) -> list[T]:
    """Returns the requests that ``read`` finds. A bad or empty trace is a usage error."""
    try:
        requests = list(read(path))
    except (OSError, lzma.LZMAError) as e:
        parser.error(f"{path}: {e}")
    except ValueError as e:
        parser.error(f"{path}: {e}; each line needs timestamp, input_length and hash_ids")
    if not requests:
        parser.error(f"{path}: no request fills a block")
    return requests
