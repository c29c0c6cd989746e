"""``p2pkv get``, ``put``, ``exists``, ``delete`` and ``scan`` access values from a shell."""

from __future__ import annotations

import base64
import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pkv.commands.output import (
    FAILED,
    MISS,
    UNREACHABLE,
    USAGE,
    Failure,
    exit_code,
    print_json,
    print_line,
    progress,
    say,
)
from p2pkv.commands.parameters import Json, number, whole, with_connection
from p2pkv.config import ClientConfig
from p2pkv.errors import P2PKVError
from p2pkv.server.monitoring.formatting import duration

if TYPE_CHECKING:
    from p2pkv.client import Client


Key = Annotated[str, typer.Argument(metavar="KEY", help="The key, as text or in hex with --hex.")]
Keys = Annotated[list[str], typer.Argument(metavar="KEY...", help="One or more keys.")]
Hex = Annotated[bool, typer.Option("--hex", help="Keys are given in hexadecimal.")]
Row = tuple[bytes, dict[str, Any]]
"""A listed key, and the other fields of its line."""
LONG_BATCH = 1024


def open_client(config: ClientConfig) -> Client:
    """Opens a client with a command's configuration. Raises ConfigError."""
    from p2pkv.client import Client

    return Client.from_config(config)


def parse_key(text: str, is_hex: bool) -> bytes:
    if not is_hex:
        return text.encode("utf-8", "surrogateescape")
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise Failure(f"KEY = {text!r}: must be hexadecimal digits, with --hex", USAGE) from None


def key_names(key: bytes) -> dict[str, str]:
    return {"key": key.decode("utf-8", "backslashreplace"), "key_hex": key.hex()}


@with_connection
def put(
    config: ClientConfig,
    *,
    key: Key,
    value: Annotated[
        str | None,
        typer.Argument(metavar="[VALUE]", help="The value. Default: read it from stdin."),
    ] = None,
    file: Annotated[
        str | None, typer.Option("--file", metavar="PATH", help="Store this file's content.")
    ] = None,
    is_hex: Hex = False,
    if_absent: Annotated[
        bool, typer.Option("--if-absent", help="Store only a new key. Exit with 1 if it exists.")
    ] = False,
    write_once: Annotated[
        bool, typer.Option("--write-once", help="Declare that this key's value never changes.")
    ] = False,
    soft_pin: Annotated[bool, typer.Option("--soft-pin", help="Evict this value last.")] = False,
    hard_pin: Annotated[
        bool,
        typer.Option(
            "--hard-pin", help="Never evict this value. It counts towards hard_pin_quota."
        ),
    ] = False,
    ttl: Annotated[
        str | None,
        typer.Option("--ttl", metavar="SECONDS", help="Expire the value after this time."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Store a value that is given as an argument, in a file, or on stdin.

    With --json: {"key", "key_hex", "bytes", "copies"}.
    """
    from p2pkv.calls.operations.arguments import TTL_S_MAX

    ttl_s = None if ttl is None else number("ttl", ttl, 0.001, TTL_S_MAX)
    data = _value(value, file, config.limits.value_bytes_max)
    name = parse_key(key, is_hex)
    with open_client(config) as kv, progress(f"storing {len(data)} bytes"):
        copies = kv.put(
            name,
            data,
            if_absent=if_absent,
            write_once=write_once,
            soft_pin=soft_pin,
            hard_pin=hard_pin,
            ttl=ttl_s,
        )
    if as_json:
        print_json({**key_names(name), "bytes": len(data), "copies": copies})
    elif not copies:
        say("not stored: the key already exists")
    raise typer.Exit(0 if copies else FAILED)


def _value(value: str | None, file: str | None, limit: int) -> bytes:
    if value is not None and file is not None:
        raise Failure("VALUE and --file: pass only one of them", USAGE)
    if value is not None:
        return value.encode("utf-8", "surrogateescape")
    if file is None:
        if sys.stdin.isatty():
            say("reading the value from the terminal, until Ctrl-D")
        return _limited(sys.stdin.buffer.read(limit + 1), "stdin", limit)
    try:
        with Path(file).open("rb") as source:
            return _limited(source.read(limit + 1), file, limit)
    except OSError as e:
        raise Failure(f"--file = {file!r}: {e.strerror}", USAGE) from None


def _limited(data: bytes, source: str, limit: int) -> bytes:
    if len(data) > limit:
        raise Failure(
            f"{source}: over value_bytes_max = {limit} bytes; raise limits.value_bytes_max "
            "here and on the nodes",
            USAGE,
        )
    return data


@with_connection
def get(
    config: ClientConfig,
    *,
    key: Key,
    output: Annotated[
        str | None,
        typer.Option("--output", "-o", metavar="PATH", help="Write the value to a file."),
    ] = None,
    is_hex: Hex = False,
    as_json: Json = False,
) -> None:
    """Write a value unchanged to stdout or a file. Exits with code 3 if the key is not found.

    With --json: {"key", "key_hex", "found", "bytes", "value_base64"}.
    """
    name = parse_key(key, is_hex)
    with open_client(config) as kv, progress("reading"):
        value = kv.get(name)
    if value is not None and output is not None:
        _write(output, value)
    if as_json:
        _print_value(name, value, inline=output is None)
    elif value is not None and output is None:
        sys.stdout.buffer.write(value)
        if sys.stdout.isatty() and not value.endswith(b"\n"):
            sys.stdout.buffer.write(b"\n")
        sys.stdout.buffer.flush()
    if value is None:
        if not as_json:
            say(f"key {key!r} was not found")
        raise typer.Exit(MISS)


def _write(path: str, value: bytes) -> None:
    try:
        Path(path).write_bytes(value)
    except OSError as e:
        raise Failure(f"--output = {path!r}: {e.strerror}", USAGE) from None


def _print_value(key: bytes, value: bytes | None, inline: bool) -> None:
    shown: dict[str, Any] = {**key_names(key), "found": value is not None}
    shown["bytes"] = len(value) if value is not None else None
    text = base64.b64encode(value).decode() if value is not None and inline else None
    print_json({**shown, "value_base64": text})


@with_connection
def exists(config: ClientConfig, *, keys: Keys, is_hex: Hex = False, as_json: Json = False) -> None:
    """Show which of the keys exist. Exits with code 3 if any is missing.

    With --json: {"keys": [{"key", "key_hex", "exists"}]}.
    """
    names = [parse_key(key, is_hex) for key in keys]
    with open_client(config) as kv, progress("asking"):
        found = kv.batch_exists(names)
    _print_flags(names, found, as_json, "exists", ("there", "not there"))
    raise typer.Exit(0 if all(found) else MISS)


@with_connection
def delete(
    config: ClientConfig,
    *,
    keys: Annotated[
        list[str] | None, typer.Argument(metavar="[KEY...]", help="The keys to delete.")
    ] = None,
    prefix: Annotated[
        str | None,
        typer.Option(
            "--prefix", metavar="PREFIX", help="Delete all keys with this prefix, instead of KEY."
        ),
    ] = None,
    is_hex: Hex = False,
    as_json: Json = False,
) -> None:
    """Delete the given keys, or all keys with a prefix. Exits with code 3 if a key was missing.

    With --json: {"keys": [{"key", "key_hex", "deleted"}]}; with --prefix {"deleted"}.
    """
    if bool(keys) == (prefix is not None):
        raise Failure("KEY... and --prefix: pass exactly one of them", USAGE)
    with open_client(config) as kv, progress("deleting"):
        if prefix is not None:
            count = kv.delete_range(parse_key(prefix, is_hex))
            if as_json:
                print_json({"deleted": count})
            else:
                print(f"{count} deleted")
            return
        names = [parse_key(key, is_hex) for key in keys or ()]
        found = kv.batch_delete(names)
    _print_flags(names, found, as_json, "deleted", ("deleted", "was not there"))
    raise typer.Exit(0 if all(found) else MISS)


def _print_flags(
    keys: list[bytes], flags: list[bool], as_json: bool, field: str, words: tuple[str, str]
) -> None:
    if as_json:
        results = [{**key_names(k), field: f} for k, f in zip(keys, flags, strict=True)]
        print_json({"keys": results})
        return
    for key, flag in zip(keys, flags, strict=True):
        print_line(key_names(key)["key"], words[0] if flag else words[1])


@with_connection
def scan(
    config: ClientConfig,
    *,
    prefix: Annotated[
        str, typer.Option("--prefix", metavar="PREFIX", help="List only keys with this prefix.")
    ] = "",
    limit: Annotated[
        str | None, typer.Option("--limit", metavar="N", help="Stop after N keys.")
    ] = None,
    values: Annotated[bool, typer.Option("--values", help="Add the values to --json.")] = False,
    long: Annotated[
        bool, typer.Option("--long", "-l", help="Add each key's pins and remaining TTL.")
    ] = False,
    is_hex: Hex = False,
    as_json: Json = False,
) -> None:
    """List keys and the sizes of their values, in no particular order.

    Each key is one line; control characters and bytes that are not UTF-8 are escaped. If some nodes
    are unavailable, it lists the keys of all others, says what is missing, and exits with code 1.

    With --json one line for each key: {"key", "key_hex", "bytes"}, with --values also
    "value_base64", and with --long also "pins" and "ttl_s", which is null for a key that never
    expires. The pins are "hard", "soft", and "timed" for one from pin().
    """
    if values and not as_json:
        raise Failure("--values: needs --json", USAGE)
    count = None if limit is None else whole("limit", limit, 1, 1 << 40)
    start = parse_key(prefix, is_hex)
    with open_client(config) as kv, _failing_if_incomplete(kv):
        rows = islice(_rows(kv, start, values), count)
        # Values are printed one by one, since a batch of them could be large.
        for key, row in _with_pins(kv, rows, 1 if values else LONG_BATCH) if long else rows:
            if as_json:
                print_json(key_names(key) | row)
            else:
                print_line(key_names(key)["key"], row["bytes"], *(_in_words(row) if long else ()))


def _rows(kv: Client, prefix: bytes, values: bool) -> Iterator[Row]:
    if not values:
        return ((key, {"bytes": size}) for key, size in kv.scan_keys(prefix))
    return (
        (key, {"bytes": len(value), "value_base64": base64.b64encode(value).decode()})
        for key, value in kv.scan(prefix)
    )


def _with_pins(kv: Client, rows: Iterator[Row], batch_size: int) -> Iterator[Row]:
    """Adds the pins and the TTL to each row, and drops the keys that have gone meanwhile."""
    from p2pkv.client_access import ClientAccess
    from p2pkv.protocol.wire import PINS

    for batch in _batches(rows, batch_size):
        found = ClientAccess(kv).ttls_and_pins([key for key, _ in batch])
        for (key, row), (ttl_s, pins) in zip(batch, found, strict=True):
            if ttl_s is not None:
                names = [name for name, flag in PINS.items() if pins & flag]
                yield key, row | {"pins": names, "ttl_s": ttl_s if ttl_s < math.inf else None}


def _batches(rows: Iterator[Row], batch_size: int) -> Iterator[list[Row]]:
    """Splits a listing into batches. If it fails, its last rows still come before the error."""
    batch = []
    try:
        for row in rows:
            batch.append(row)
            if len(batch) == batch_size:
                yield batch
                batch = []
    except P2PKVError:
        yield batch
        raise
    yield batch


def _in_words(row: dict[str, Any]) -> tuple[str, str]:
    return ",".join(row["pins"]) or "-", "-" if row["ttl_s"] is None else duration(row["ttl_s"])


@contextmanager
def _failing_if_incomplete(kv: Client) -> Iterator[None]:
    """Gives a listing that lacks some nodes another exit code than an unreachable cluster."""
    try:
        yield
    except P2PKVError as e:
        if exit_code(e) != UNREACHABLE or kv.router.table is None:
            raise
        raise Failure(f"the listing is incomplete: {e}") from None
