"""``p2pkv keys`` creates and changes the cluster's key file. It never contacts a node."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from p2pkv.commands.output import USAGE, Failure, print_json, say
from p2pkv.commands.parameters import File, Json
from p2pkv.commands.secret_files import (
    check_kind,
    warn_if_twin_differs,
    write_mounted_secret,
    write_secret,
)
from p2pkv.config import ClientConfig, is_from_host_file, load
from p2pkv.transport.cluster_key import KEYLESS, Key, KeyFile, Keys, ids, render

group = typer.Typer(no_args_is_help=True, help="Create and change the cluster's key.")

KeyPath = Annotated[
    str | None,
    typer.Argument(metavar="[FILE]", help="The key file. Default: key_file (P2PKV_KEY_FILE)."),
]
_HAND_OUT = "Copy the file to all nodes and clients, and use it as their key_file"


def new(place: KeyPath = None, *, file: File = None, as_json: Json = False) -> None:
    """Create the key file of a new cluster. For a running cluster, use `p2pkv keys add`."""
    path = _path(place, file, to_change=True)
    check_kind(path)
    if os.path.exists(path):
        raise Failure(f"{path} exists; `p2pkv keys add` changes its key", USAGE)
    try:
        Path(os.path.realpath(path)).parent.mkdir(parents=True, exist_ok=True)
    except OSError as e:
        raise Failure(f"cannot create the directory of {path}: {e.strerror}") from None
    write_secret(path, render((Key.new(),)))
    _report(path, as_json, f"The file was created. {_HAND_OUT}.")


def add(
    place: KeyPath = None,
    *,
    first: Annotated[
        bool, typer.Option("--first", help="Add the first key to a cluster that has none.")
    ] = False,
    file: File = None,
    as_json: Json = False,
) -> None:
    """Step 1 of 2 of a key change: add a new key. The old key is still accepted.

    If the file does not exist yet, it is created, and peers without a key are still accepted.
    Because the path may simply be mistyped, this needs --first in a terminal. Outside a terminal, a
    missing --first only causes a warning.
    """
    path = _path(place, file, to_change=True)
    check_kind(path)
    if not first and not os.path.exists(path):
        missing = f"{path} does not exist: correct the path, or pass --first for a first key"
        if sys.stdin.isatty():
            raise Failure(missing, USAGE)
        say(f"p2pkv: warning: {missing}")
    old = _keys_in(path) if os.path.exists(path) else KEYLESS
    if len(old) > 1:
        raise Failure(
            f"{path} is in the middle of a key rotation; finish it with `p2pkv keys require`", USAGE
        )
    write_mounted_secret(path, render((Key.new(), *old)))
    _report(path, as_json, f"{_HAND_OUT}, then run `p2pkv keys require`.")


def require(place: KeyPath = None, *, file: File = None, as_json: Json = False) -> None:
    """Step 2 of 2 of a key change: accept only the new key. All nodes and clients must have it.

    Each tenant needs a new file from `p2pkv tenants key` before this step.
    """
    path = _path(place, file, to_change=True)
    write_mounted_secret(path, render(_keys_in(path)[:1]))
    _report(path, as_json, f"{_HAND_OUT}; none needs a restart.")


def show(place: KeyPath = None, *, file: File = None, as_json: Json = False) -> None:
    """Check a key file and print the ids of its keys. The ids are not secret.

    With --json, show, new, add and require print {"file", "accepted"}, with the newest key first.
    """
    _report(_path(place, file), as_json)


def token(place: KeyPath = None, *, file: File = None, as_json: Json = False) -> None:
    """Print the token for the nodes' HTTP port. It gives no access to stored values.

    With --json: {"token"}.
    """
    key = _keys_in(_path(place, file))[0]
    assert key is not None
    if as_json:
        print_json({"token": key.token})
    else:
        print(key.token)


COMMANDS = (new, add, require, show, token)


def _path(place: str | None, file: str | None, *, to_change: bool = False) -> str:
    path = place
    if not path:
        config = load(ClientConfig, {}, file)
        # To change the key that `init` or `join` installed, the user must give its path explicitly.
        path = "" if to_change and is_from_host_file(config) else config.key_file
    if not path:
        raise Failure("pass the key file's path, or set key_file (P2PKV_KEY_FILE)", USAGE)
    return os.path.expanduser(path)


def _keys_in(path: str) -> Keys:
    file = KeyFile(path)
    file.require_cluster_key()
    return file.keys


def _report(path: str, as_json: bool, advice: str = "") -> None:
    file = KeyFile(path)
    keys = file.keys
    warn_if_twin_differs(path)
    if as_json:
        print_json({"file": path, "accepted": ids(keys)})
        return
    if file.tenant is not None:
        kind = "read-only key" if file.tenant.read_only else "key"
        print(f"{path}: {kind} {', '.join(ids(keys))} of the tenant {file.tenant.tenant}.")
        return
    newest, *previous = (f"key {key.id}" if key else "peers without a key" for key in keys)
    accepted = f"{newest} and {previous[0]}" if previous else f"only {newest}"
    print(f"Nodes with the key file {path} accept {accepted}.\n{advice}".rstrip())
