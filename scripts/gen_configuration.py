"""Writes docs/configuration.md from the structs in p2pkv/config.py, or checks it (--check)."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from p2pkv import config
from p2pkv.commands.parameters import shown
from p2pkv.settings.config_sources import struct_in

PAGE = Path(__file__).parent.parent / "docs" / "configuration.md"

INTRODUCTION = """\
# Configuration

Made by `scripts/gen_configuration.py` from [config.py](../p2pkv/config.py), which has the details.

Nodes, clients, commands and engines take each value from the first of these that has it:

| source | example |
|---|---|
| argument or option | `--etcd-session-ttl-s 8` |
| environment | `P2PKV_ETCD__SESSION_TTL_S=8` |
| TOML file, named by `--config` or `P2PKV_CONFIG` | `etcd.session_ttl_s = 8` |
| the cluster that `p2pkv up` runs | only `etcd.endpoints` |
| default | below |

Sizes are written `4096`, `1e9`, `512Mi` or `1.5GiB`, with units in powers of 1,024; times `5` or
`200ms`; lists `a,b` or `["a", "b"]`. A wrong value is refused, with its source and what is allowed.
An unknown field is refused; an unknown variable draws a warning, unless Kubernetes set it for a
Service. Clients prefer `seeds` where one source also names etcd. The argument `etcd=EtcdConfig(…)`
sets all of etcd's fields, `etcd={…}` only those that it names.
"""

FIRST = ("cluster", "etcd.endpoints", "node_id", "memory_limit_bytes", "replication_factor",
         "min_in_sync", "bucket_count", "bind", "advertise", "key_file", "insecure", "zone",
         "checksums")  # fmt: skip
"""Told in full. Of the other fields the page has the first sentence."""
SECTIONS = [
    ("Nodes", "", config.NodeConfig),
    ("Clients", "", config.ClientConfig),
    ("etcd, for both", "etcd.", config.EtcdConfig),
    ("Limits, for both", "limits.", config.Limits),
    ("Failure detection", "swim.", config.SwimConfig),
]

ANY_HOST = "this host's name"
DEFAULTS = {"node_id": ANY_HOST, "host": ANY_HOST}


def remarks(kind: type[msgspec.Struct]) -> dict[str, str]:
    """The sentences that stand below the fields in the source."""
    (body,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(body, ast.ClassDef)
    found: dict[str, str] = {}
    for field, remark in zip(body.body, body.body[1:], strict=False):
        is_text = isinstance(remark, ast.Expr) and isinstance(remark.value, ast.Constant)
        if is_text and isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name):
            found[field.target.id] = " ".join(str(remark.value.value).split()).replace("``", "`")
    return found


def default(field: msgspec.structs.FieldInfo) -> str:
    if field.name in DEFAULTS:
        return DEFAULTS[field.name]
    text = shown(field.default)
    if "bytes" not in field.name or not field.default:
        return text
    for unit, factor in (("GiB", config.GiB), ("MiB", config.MiB), ("KiB", config.KiB)):
        if field.default % factor == 0:
            return f"{field.default // factor} {unit}"
    return text


def rows(prefix: str, kind: type[msgspec.Struct]) -> Iterator[tuple[str, str, str]]:
    """Name, default and meaning of each field."""
    meanings = remarks(kind)
    for field in msgspec.structs.fields(kind):
        if struct_in(field.type) is None:
            by_preset = kind is config.SwimConfig and not field.default
            value = "preset's" if by_preset else default(field)
            yield prefix + field.name, value, meanings.get(field.name, "")


def table(title: str, lines: Iterable[tuple[str, str, str]]) -> str:
    body = "".join(f"| `{name}` | {value} | {meaning} |\n" for name, value, meaning in lines)
    return f"## {title}\n\n| field | default | meaning |\n|---|---|---|\n{body}"


def page() -> str:
    first, parts = {}, []
    for title, prefix, kind in SECTIONS:
        rest = []
        for name, value, meaning in rows(prefix, kind):
            if name in FIRST and name not in first:
                first[name] = (name, value, meaning)
            else:
                rest.append((name, value, re.split(r"(?<!e\.g)\.(?: |$)", meaning)[0]))
        parts.append(table(title, rest))
    return "\n".join([INTRODUCTION, table("What to set first", map(first.get, FIRST)), *parts])


def main() -> None:
    if sys.argv[1:] == ["--check"]:
        if PAGE.read_text() != page():
            sys.exit(f"{PAGE} is not up to date: run scripts/gen_configuration.py")
        return
    PAGE.write_text(page())


if __name__ == "__main__":
    main()
