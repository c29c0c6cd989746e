"""``p2pkv keys``: make and change the cluster's key file. Nothing here talks to a node."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from p2pkv.commands.output import USAGE, Failure, print_json, say
from p2pkv.commands.parameters import File, Json
from p2pkv.config import ClientConfig, load
from p2pkv.transport.cluster_key import KEYLESS, Key, KeyFile, Keys, ids, render

group = typer.Typer(no_args_is_help=True, help="Make and change the cluster's key.")

Place = Annotated[
    str | None, typer.Argument(metavar="[FILE]", help="Default: key_file (P2PKV_KEY_FILE).")
]
_HAND_OUT = "Give the file to all nodes and clients as their key_file"


def new(place: Place = None, *, file: File = None, as_json: Json = False) -> None:
    """Make the key file of a new cluster. For one that runs, see `p2pkv keys add`."""
    path = _path(place, file)
    if os.path.exists(path):
        raise Failure(f"{path} exists; `p2pkv keys add` changes its key", USAGE)
    try:
        Path(os.path.realpath(path)).parent.mkdir(parents=True, exist_ok=True)
    except OSError as e:
        raise Failure(f"cannot make the folder of {path}: {e.strerror}") from None
    _write(path, (Key.new(),))
    _report(path, as_json, f"{_HAND_OUT}.")


def add(
    place: Place = None,
    *,
    first: Annotated[
        bool, typer.Option("--first", help="The cluster runs without a key, so there is no file.")
    ] = False,
    file: File = None,
    as_json: Json = False,
) -> None:
    """Step 1 of 2: add a new key. The old one is still accepted.

    If there is no file yet, peers without a key are still accepted. Since the path may be mistyped,
    that needs --first in a terminal, and draws a warning without it elsewhere.
    """
    path = _path(place, file)
    if not first and not os.path.exists(path):
        missing = f"{path} does not exist: correct the path, or say --first for a first key"
        if sys.stdin.isatty():
            raise Failure(missing, USAGE)
        say(f"p2pkv: warning: {missing}")
    old = KeyFile(path).keys if os.path.exists(path) else KEYLESS
    if len(old) > 1:
        raise Failure(f"{path} is in the middle of a change; `p2pkv keys require` ends it", USAGE)
    _write(path, (Key.new(), *old))
    _report(path, as_json, f"{_HAND_OUT}, then run `p2pkv keys require`.")


def require(place: Place = None, *, file: File = None, as_json: Json = False) -> None:
    """Step 2 of 2: accept only the new key. All nodes and clients must have it by now."""
    path = _path(place, file)
    _write(path, KeyFile(path).keys[:1])
    _report(path, as_json, f"{_HAND_OUT}; none needs a restart.")


def show(place: Place = None, *, file: File = None, as_json: Json = False) -> None:
    """Check a key file, and print the ids of its keys, which are no secret.

    With --json, as for new, add and require: {"file", "accepted"}, the newest key first.
    """
    _report(_path(place, file), as_json)


def token(place: Place = None, *, file: File = None, as_json: Json = False) -> None:
    """Print the token for the nodes' HTTP port. It gives no access to what is stored.

    With --json: {"token"}.
    """
    key = KeyFile(_path(place, file)).keys[0]
    assert key is not None
    if as_json:
        print_json({"token": key.token})
    else:
        print(key.token)


COMMANDS = (new, add, require, show, token)


def _path(place: str | None, file: str | None) -> str:
    path = place or load(ClientConfig, {}, file).key_file
    if not path:
        raise Failure("name the key file, or set key_file (P2PKV_KEY_FILE)", USAGE)
    return os.path.expanduser(path)


def _write(path: str, keys: Keys) -> None:
    """As a whole. A new file is its owner's alone; an old one keeps its readers."""
    target = Path(os.path.realpath(path))
    try:
        with tempfile.TemporaryDirectory(dir=target.parent) as private:
            fresh = Path(private, target.name)
            fresh.touch(0o600)
            with fresh.open("w") as out:
                out.write(render(keys))
                out.flush()
                os.fsync(out)
            if target.exists():
                os.chown(fresh, target.stat().st_uid, target.stat().st_gid)
                shutil.copymode(target, fresh)
            fresh.replace(target)
    except OSError as e:
        raise Failure(f"cannot write {path}: {e.strerror}") from None


def _report(path: str, as_json: bool, advice: str = "") -> None:
    keys = KeyFile(path).keys
    if as_json:
        print_json({"file": path, "accepted": ids(keys)})
        return
    newest, *previous = (f"key {key.id}" if key else "anybody without a key" for key in keys)
    state = f"is accepted, and so is {previous[0]}" if previous else "is required"
    print(f"{path}: {newest} {state}.\n{advice}".rstrip())
