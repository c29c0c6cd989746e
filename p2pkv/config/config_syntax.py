"""Parses setting values and configuration files, tolerating common variations in format."""

from __future__ import annotations

import codecs
import errno
import ipaddress
import os
import re
import tomllib
import unicodedata
from fractions import Fraction
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from p2pkv.errors import ConfigError

_FILE_MIB_MAX = 16
"""The size limit for configuration and certificate files. A system CA bundle is below 1 MiB."""
_SETTINGS_CHARACTERS_MAX = 1 << 20
"""The limit for a TOML file without its comments. 10,000 seeds take about a third of it."""
_DEPTH_MAX = 8
"""The limit for nested brackets, and for the parts of a dotted name. Settings need three."""
_WORD_CHARACTERS_MAX = 1000
# No closing quote is required, so that a match never fails after it has read far ahead.
_TOML_TOKEN = re.compile(
    r"""(?P<comment>\#)
    | (?P<string> "{3} (?:[^"\\]+|\\.|"(?!""))* "{0,5} | '{3} (?:[^']+|'(?!''))* '{0,5}
        | " (?:[^"\\\n]+|\\.)* "? | ' [^'\n]* '?)
    | (?P<word>[\w-]+) | (?P<space>[ \t]+) | .""",
    re.VERBOSE | re.DOTALL,
)
# Helm writes large numbers as 6.8719476736e+10.
_NUMBER = r"((?:\d{1,18}(?:_\d{3}){0,5}(?:\.\d{1,18})?|\.\d{1,18})(?:e\+?\d\d?)?)"
_SIZE = re.compile(_NUMBER + r"\s*(?:([kmgtp])i?)?b?", re.IGNORECASE)
_BITS = re.compile(r"[KMGT]i?b/s")
_DURATION = re.compile(_NUMBER + r"\s*(ms|s|sec|m|min|h|d)", re.IGNORECASE)
_SECONDS = {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}
_FLAGS = {"yes": True, "on": True, "no": False, "off": False}
_FLAGS |= {"true": True, "1": True, "false": False, "0": False}
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # It comes before UTF-16's mark, which is a prefix of it.
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def size(text: str) -> int | None:
    """Parses a size such as ``4096``, ``64MiB``, ``512Mi`` or ``1.5g``, or returns None.

    Units are powers of 1,024.
    """
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        return None
    power = " kmgtp".index((match[2] or " ").lower())
    return int(Fraction(match[1]) * (1 << 10 * power))


def rate(text: str) -> int | None:
    """Parses bytes per second, such as ``1GiB/s``. Returns None for bits (``10Gb/s``) or junk."""
    return None if _BITS.search(text) else size(text.strip().removesuffix("/s"))


def duration(text: str) -> float | None:
    """Parses ``5s``, ``200ms`` or ``1.5 min`` into seconds. Returns None without a known unit."""
    match = _DURATION.fullmatch(text.strip())
    return None if match is None else float(match[1]) * _SECONDS[match[2].lower()]


def flag(text: str) -> bool | None:
    """Parses ``true``, ``yes``, ``on``, ``1`` and their opposites. Returns None for other text."""
    return _FLAGS.get(text.strip().lower())


def items(text: str) -> list[str]:
    """Splits a list that is written as ``a, b`` or as ``["a", "b"]``."""
    text = text.strip()
    inner = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    return [unquoted(part) for part in inner.split(",") if part.strip()]


def unquoted(text: str) -> str:
    """Strips spaces, and the quotes that ``docker --env-file`` leaves around a value."""
    quoted = re.fullmatch(r"""(["'])([^"']*)\1""", text.strip())
    return quoted[2] if quoted else text.strip()


def scheme_of_address(text: str) -> str | None:
    """Returns the scheme of ``scheme://host:port``, or None if the text has another form."""
    try:
        parts = urlsplit(text)
        whole = parts.hostname and parts.port and not parts.path.strip("/") and not parts.query
    except ValueError:
        return None
    return parts.scheme if whole and not re.search(r"[\s;*]", text) else None


def is_host_name(host: str) -> bool:
    """Returns true if ``host`` is a name that must be resolved, and false for an IP address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True
    return False


def read_small_file(path: str | Path) -> bytes:
    """Reads a file that a user has named. Raises OSError, also if it is implausibly large.

    The read itself is bounded, because pipes and devices report no size.
    """
    limit = _FILE_MIB_MAX << 20
    with open(os.path.expanduser(path), "rb") as file:
        content = file.read(limit + 1)
    if len(content) > limit:
        raise OSError(errno.EFBIG, f"larger than {_FILE_MIB_MAX} MiB; check the path", str(path))
    return content


def read_toml(path: str | Path) -> dict[str, Any]:
    """Returns the tables of a TOML file, whatever encoding and line ends it was saved with.

    Raises ConfigError, which names the file.
    """
    if re.search(r"""\n|=\s*["']""", str(path)):  # Do not echo it: it may hold a password.
        raise ConfigError("configuration file: must be its path, not its content")
    place = f"configuration file {str(path)!r}"
    try:
        content = read_small_file(path)
    except (OSError, ValueError) as e:  # ValueError: a NUL in the path
        raise ConfigError(f"{place}: {getattr(e, 'strerror', None) or e}") from None
    try:
        return parse_toml(content)
    except UnicodeDecodeError as e:
        raise ConfigError(f"{place}: save it as UTF-8 ({e})") from None
    except tomllib.TOMLDecodeError as e:
        raise ConfigError(f"{place} is not TOML: {e}{_lookalike(content, e)}") from None
    except ValueError as e:
        raise ConfigError(f"{place} {e}: check the path, or correct the file") from None


def _lookalike(content: bytes, error: tomllib.TOMLDecodeError) -> str:
    """Names the special space or quote at the error's position, as pasted from a web page."""
    if not (at := re.search(r"at line (\d+), column (\d+)\)$", str(error))):
        return ""
    line = lines(decode(content)).split("\n")[int(at[1]) - 1]
    found = line[int(at[2]) - 1 : int(at[2])]
    if found.isascii() or unicodedata.category(found) not in ("Zs", "Cf", "Pi", "Pf"):
        return ""
    return f"; replace the {unicodedata.name(found).lower()} there with plain ASCII"


def parse_toml(content: bytes) -> dict[str, Any]:
    """Returns the tables of a TOML file. Raises ValueError, also if it exceeds a limit."""
    text = lines(decode(content))
    _check_limits(text)
    return tomllib.loads(text)


def _check_limits(text: str) -> None:
    """Raises ValueError for text that no settings need, and that tomllib handles badly.

    tomllib recurses for each bracket, and needs quadratic time and memory for a dotted name. Python
    can neither parse nor print an integer with thousands of digits.
    """
    at = depth = dots = 0
    left = _SETTINGS_CHARACTERS_MAX
    while token := _TOML_TOKEN.match(text, at, at + left + 1):
        start, at = token.span()
        if token.lastgroup == "comment":
            at = end if (end := text.find("\n", start)) >= 0 else len(text)
            continue
        left -= at - start
        if token.lastgroup is None:
            depth += (token[0] in "[{") - (token[0] in "]}")
            dots = dots + 1 if token[0] == "." else 0
        if left < 0:
            problem = f"has more than {_SETTINGS_CHARACTERS_MAX:,} characters outside comments"
        elif max(depth, dots + 1) > _DEPTH_MAX:
            problem = f"has tables or arrays that are nested more than {_DEPTH_MAX} deep"
        elif token.lastgroup == "word" and at - start > _WORD_CHARACTERS_MAX:
            problem = f"has a name or number of more than {_WORD_CHARACTERS_MAX:,} characters"
        else:
            continue
        line = 1 + text.count("\n", 0, start)
        raise ValueError(f"{problem} (at line {line})")


def decode(content: bytes) -> str:
    """Decodes a file by its byte order mark, or guesses the encoding from the content.

    Raises UnicodeDecodeError.
    """
    for mark, encoding in _BYTE_ORDER_MARKS:
        if content.startswith(mark):
            return content[len(mark) :].decode(encoding)
    for zero_at, encoding in ((1, "utf-16-le"), (0, "utf-16-be")):
        if len(content) > 1 and content[zero_at] == 0 != content[1 - zero_at]:
            return content.decode(encoding)
    try:
        return content.decode()
    except UnicodeDecodeError:
        return content.decode("cp1252")  # Editors on Windows call this encoding ANSI.


def lines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
