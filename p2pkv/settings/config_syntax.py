"""Values and files as people, their editors and their programs write them."""

from __future__ import annotations

import codecs
import ipaddress
import os
import re
import tomllib
from fractions import Fraction
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from p2pkv.errors import ConfigError

# Helm writes large numbers as 6.8719476736e+10.
_NUMBER = r"((?:\d{1,18}(?:_\d{3}){0,5}(?:\.\d{1,18})?|\.\d{1,18})(?:e\+?\d\d?)?)"
_SIZE = re.compile(_NUMBER + r"\s*(?:([kmgtp])i?)?b?", re.IGNORECASE)
_BITS = re.compile(r"[KMGT]i?b/s")
_DURATION = re.compile(_NUMBER + r"\s*(ms|s|sec|m|min|h|d)", re.IGNORECASE)
_SECONDS = {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
_FLAGS = {"yes": True, "on": True, "no": False, "off": False}
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def size(text: str) -> int | None:
    """Bytes from ``4096``, ``64MiB``, ``512Mi``, ``1.5g``; None if it is no size.

    Units are powers of 1,024.
    """
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        return None
    power = " kmgtp".index((match[2] or " ").lower())
    return int(Fraction(match[1]) * (1 << 10 * power))


def rate(text: str) -> int | None:
    """Bytes a second from a size, or ``1GiB/s``; None also for bits, as in ``10Gb/s``."""
    return None if _BITS.search(text) else size(text.strip().removesuffix("/s"))


def duration(text: str) -> float | None:
    """Seconds from ``5s``, ``200ms``, ``1.5 min``; None without a unit that is known."""
    match = _DURATION.fullmatch(text.strip())
    return None if match is None else float(match[1]) * _SECONDS[match[2].lower()]


def flag(text: str) -> bool | None:
    """``yes``, ``on``, ``no``, ``off``; None for any other text."""
    return _FLAGS.get(text.strip().lower())


def items(text: str) -> list[str]:
    """The parts of ``a, b``, or of ``["a", "b"]``."""
    text = text.strip()
    inner = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    return [unquoted(part) for part in inner.split(",") if part.strip()]


def unquoted(text: str) -> str:
    """Without the space around it, and the quotes that ``docker --env-file`` leaves in a value."""
    quoted = re.fullmatch(r"""(["'])([^"']*)\1""", text.strip())
    return quoted[2] if quoted else text.strip()


def scheme_of_address(text: str) -> str | None:
    """The scheme of ``scheme://host:port``; None if it has another form."""
    try:
        parts = urlsplit(text)
        whole = parts.hostname and parts.port and not parts.path.strip("/") and not parts.query
    except ValueError:
        return None
    return parts.scheme if whole and not re.search(r"[\s;*]", text) else None


def is_host_name(host: str) -> bool:
    """Returns whether it has to be resolved, as it is no IP address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True
    return False


def read_toml(path: str | Path) -> dict[str, Any]:
    """The tables of a TOML file, whatever encoding and line ends it was saved with.

    Raises ConfigError, which names the file.
    """
    if re.search(r"""\n|=\s*["']""", str(path)):  # not shown: it may hold a password
        raise ConfigError("configuration file: must be its path, not its content")
    place = f"configuration file {str(path)!r}"
    try:
        content = Path(os.path.expanduser(path)).read_bytes()
    except (OSError, ValueError) as e:  # ValueError: a NUL in the path
        raise ConfigError(f"{place}: {getattr(e, 'strerror', None) or e}") from None
    try:
        return tomllib.loads(lines(decode(content)))
    except UnicodeDecodeError as e:
        raise ConfigError(f"{place}: save it as UTF-8 ({e})") from None
    except (tomllib.TOMLDecodeError, RecursionError) as e:
        raise ConfigError(f"{place} is not TOML: {e}") from None


def decode(content: bytes) -> str:
    """Text in the encoding that its byte order mark, or else its content, tells.

    Raises UnicodeDecodeError.
    """
    for mark, encoding in _MARKS:
        if content.startswith(mark):
            return content[len(mark) :].decode(encoding)
    for zero_at, encoding in ((1, "utf-16-le"), (0, "utf-16-be")):
        if len(content) > 1 and content[zero_at] == 0 != content[1 - zero_at]:
            return content.decode(encoding)
    try:
        return content.decode()
    except UnicodeDecodeError:
        return content.decode("cp1252")  # what editors on Windows call ANSI


def lines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
