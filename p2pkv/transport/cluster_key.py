"""The cluster's key, and the file that holds it.

::

    version = 1
    previous = "none"   # while the key is introduced; or, while it is changed, the one before
    key = "64 hexadecimal digits"

The key itself is used for nothing: each purpose has a subkey, which tells nothing of the others.
No message quotes the file, since any part of a damaged one may be the secret.
"""

from __future__ import annotations

import hmac
import logging
import os
import re
import secrets
import stat
import tomllib
from dataclasses import dataclass
from enum import Enum
from functools import cache
from pathlib import Path

from p2pkv.errors import ConfigError
from p2pkv.settings import config_syntax

log = logging.getLogger("p2pkv.config")

VERSION = 1
FILE_BYTES_MAX = 64 << 10
NONE = "none"
_SECRET = re.compile(r"[0-9a-fA-F]{64}")
_COPY_AGAIN = "copy it again from where `p2pkv keys` made it"


class Purpose(Enum):
    """What a subkey is derived for. These strings are part of the protocol."""

    ID = b"id"
    CURVE_SERVER = b"curve server"
    CURVE_CLIENT = b"curve client"
    DATA = b"data connection"
    HTTP = b"http token"


@dataclass(frozen=True, repr=False)
class Key:
    secret: bytes

    @classmethod
    def new(cls) -> Key:
        return cls(secrets.token_bytes(32))

    def derive(self, purpose: Purpose, context: bytes = b"") -> bytes:
        return hmac.digest(self.secret, b"p2pkv 1 " + purpose.value + b"\0" + context, "sha256")

    @property
    def id(self) -> str:
        """Returns a short id that tells keys apart, and may be shown."""
        return self.derive(Purpose.ID)[:4].hex()

    @property
    def token(self) -> str:
        """Returns the token that admits to HTTP, and to nothing else."""
        return self.derive(Purpose.HTTP).hex()

    def __repr__(self) -> str:
        return f"<key {self.id}>"


Keys = tuple[Key | None, ...]
"""The accepted keys, newest first. None stands for peers without a key."""
KEYLESS: Keys = (None,)


def ids(keys: Keys) -> list[str]:
    return [key.id if key else NONE for key in keys]


def render(keys: Keys) -> str:
    key, *previous = (key.secret.hex() if key else NONE for key in keys)
    # The key comes last, so that half of a file that is being copied is no key file.
    lines = [f"version = {VERSION}", *(f'previous = "{p}"' for p in previous), f'key = "{key}"']
    return "\n".join(["# The key of a p2pkv cluster. Keep it secret.", *lines, ""])


def parse(content: bytes) -> Keys:
    """Returns the keys in the content of a key file. Raises ValueError."""
    try:
        fields = tomllib.loads(config_syntax.lines(config_syntax.decode(content)))
    except (ValueError, RecursionError) as e:
        line = re.search(r"at line \d+", str(e))
        raise ValueError(f"is not TOML{f' {line[0]}' if line else ''}: {_COPY_AGAIN}") from None
    version = fields.get("version")
    if type(version) is int and version > VERSION:
        raise ValueError(f"has a version after {VERSION}: upgrade p2pkv")
    if version != VERSION or fields.keys() - {"previous"} != {"version", "key"}:
        raise ValueError(f"must hold `version = 1`, `key` and at most `previous`: {_COPY_AGAIN}")
    key, previous = _key("key", fields["key"]), fields.get("previous")
    if previous is None:
        return (key,)
    return key, None if previous == NONE else _key("previous", previous)


def _key(name: str, value: object) -> Key:
    if not (isinstance(value, str) and _SECRET.fullmatch(value.strip())):
        raise ValueError(f"`{name}` must be 64 hexadecimal digits in quotes: {_COPY_AGAIN}")
    return Key(bytes.fromhex(value))


class KeyFile:
    """A key file, which may be replaced at any time. Without a ``path`` there is no key.

    ``exposed`` says that other hosts reach the node, so that a file which still admits peers
    without a key is refused. Raises ConfigError.
    """

    def __init__(self, path: str = "", *, exposed: bool = False) -> None:
        self.path = path and os.path.abspath(os.path.expanduser(path))
        self._exposed = exposed
        self._complaint = ""
        self.keys = self._read() if path else KEYLESS

    def __str__(self) -> str:
        # The user may have given the key in place of a path.
        return f"key_file = {_SECRET.sub('***', self.path)!r}"

    def reload(self) -> Keys:
        """Reads the file again, and returns the keys.

        An unusable file is logged and changes nothing.
        """
        if self.path:
            try:
                self.keys, self._complaint = self._read(), ""
            except ConfigError as e:
                if str(e) != self._complaint:
                    self._complaint = str(e)
                    log.warning("%s; the keys of before stay in use", e)
        return self.keys

    def _read(self) -> Keys:
        try:
            keys = parse(self._content())
        except FileNotFoundError:
            why = "no such file: copy the cluster's there, or make one by `p2pkv keys new`"
        except (OSError, ValueError) as e:
            why = getattr(e, "strerror", None) or str(e)
        else:
            if not (self._exposed and None in keys):
                return keys
            why = "still admits peers without a key: run `p2pkv keys require`, or set insecure"
        raise ConfigError(f"{self}: {why}", "key_file")

    def _content(self) -> bytes:
        status = os.stat(self.path)
        if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
            raise ValueError("must be the small file that `p2pkv keys` makes")
        if status.st_mode & (stat.S_IROTH | stat.S_IWOTH):
            _warn_once(f"{self} is open to every user of this host: chmod o-rw it")
        return Path(self.path).read_bytes()


@cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)
