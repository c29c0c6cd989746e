"""Manages the files and accounts that ``p2pkv init`` and ``p2pkv join`` create on a host."""

from __future__ import annotations

import fcntl
import grp
import os
import platform
import pwd
import shutil
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
import typer

from p2pkv.cluster.etcd.term_files import PEERS_FILE, RECORDS_FILE, TERM_FILE, folder_of_notes
from p2pkv.cluster.etcd.terms import Term
from p2pkv.commands.hosts.programs import run
from p2pkv.commands.output import USAGE, Failure, say
from p2pkv.commands.secret_files import write_mounted_secret, write_secret
from p2pkv.config import host_files

ETCD_ACCOUNT = "p2pkv-etcd"
"""The account that runs etcd. The node runs with its group, to read etcd's TLS key."""
UNITS = Path("/etc/systemd/system")

RECORD = host_files.RECORD
NODE_SETTINGS = "p2pkv.env"
ETCD_SETTINGS = "etcd.env"
TICKET = "ticket"
AUTHORITY_KEY = "etcd-ca.key"
SHARED_FILES = {
    "key_file": "key",
    "etcd.ca_file": "etcd-ca.crt",
    "etcd.cert_file": "etcd.crt",
    "etcd.key_file": "etcd.key",
}
"""The files in a ticket: maps each setting to the file's installed name. A ticket also contains the
CA's private key, stored under the name AUTHORITY_KEY."""
_CLIENT_FILES = (host_files.CLIENT_FILE, SHARED_FILES["key_file"])
_FILES = (
    *(f"{host_files.CLIENT_FOLDER}/{name}" for name in _CLIENT_FILES),
    host_files.CLIENT_FILE,
    NODE_SETTINGS,
    ETCD_SETTINGS,
    TICKET,
    AUTHORITY_KEY,
    *SHARED_FILES.values(),
)


class HostFolders(NamedTuple):
    """The directories of this user's installation."""

    settings: Path
    state: Path
    is_system: bool
    """True for a system-wide installation by root. etcd and the node then run as their configured
    users."""

    @classmethod
    def find(cls) -> HostFolders:
        if named := host_files.named_folder():
            return cls(named, named / "state", False)
        if os.geteuid() == 0:
            return cls(host_files.SYSTEM, Path("/var/lib"), True)
        home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        return cls(host_files.user_folder(), Path(home, "p2pkv-host"), False)

    @property
    def node_state(self) -> Path:
        return self.state / "p2pkv"

    @property
    def etcd_data(self) -> Path:
        return self.state / "p2pkv-etcd"

    @property
    def background(self) -> Path:
        """The folder for the logs and PID files of processes that run without systemd."""
        return self.state / "p2pkv-background"

    @property
    def has_systemd(self) -> bool:
        return self.is_system and os.path.isdir("/run/systemd/system")

    def shared_paths(self) -> dict[str, str]:
        """Returns the installed path of each file in SHARED_FILES, keyed by its setting."""
        return {field: str(self.settings / name) for field, name in SHARED_FILES.items()}

    def refuse_other_installation(self) -> None:
        """Raises Failure if a file to be installed already exists, as a rollback would delete
        it."""
        paths = [*(self.settings / name for name in _FILES), *_contents(self.etcd_data)]
        if self.has_systemd:
            paths += [UNITS / "p2pkv.service", UNITS / "p2pkv.service.d/host.conf"]
            paths += [UNITS / "p2pkv-etcd.service", UNITS / "system-p2pkv.slice"]
            paths += [UNITS / "p2pkv-drives.target", UNITS / "p2pkv.service.d/drives.conf"]
        for path in paths:
            if os.path.lexists(path):
                raise Failure(
                    f"{path} was not created by `p2pkv init` or `p2pkv join`, so nothing was "
                    "changed: manage this host manually, or move that installation elsewhere first",
                    USAGE,
                )


class InstallRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The content of ``installed.json``: what was installed, for reruns and ``p2pkv leave``.

    The node's settings are in p2pkv.env instead.
    """

    user: str
    etcd_program: str = ""
    """The path of the etcd binary that this host runs, or "" if it runs no etcd."""
    etcd_term: Term = msgspec.field(default_factory=Term)
    """The term (``cluster/etcd/terms.py``) of the etcd that runs, or last ran, on this host."""
    has_node: bool = True
    is_complete: bool = False
    """False until all files are written. No process is started before that."""
    host: str = ""
    """The host that started the installation. It is recorded because hosts may share a home
    folder."""
    had_node_state: bool = False
    had_etcd_account: bool = False
    """True if etcd's account existed before the installation. ``leave`` then keeps the account."""
    lingering_user: str = ""
    """The user for whom the installation ran ``loginctl enable-linger``, so that it can be
    undone."""
    is_leaving: bool = False
    """True once ``p2pkv leave`` has begun to drain the node."""


class Installation:
    """The files and accounts of one host."""

    def __init__(self, folders: HostFolders, record: InstallRecord) -> None:
        self.folders = folders
        self.record = record

    @classmethod
    def find(cls, folders: HostFolders) -> Installation | None:
        """Returns the installation in these folders, or None. Raises Failure."""
        path = folders.settings / RECORD
        _lock(folders.settings)
        try:
            record = msgspec.json.decode(path.read_bytes(), type=InstallRecord)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, RecursionError) as e:
            raise Failure(f"{path} is damaged ({e}): fix it, or restore it") from None
        if not record.is_complete and record.host not in ("", platform.node()):
            raise Failure(
                f"{record.host!r} is already using {folders.settings}: give each host its own "
                f"folder in {host_files.VARIABLE}, or remove this one if that host is gone",
                USAGE,
            )
        return cls(folders, record)

    @classmethod
    def new(cls, folders: HostFolders, record: InstallRecord) -> Installation:
        """Returns an unwritten installation, recording existing state that removal must
        preserve."""
        record = msgspec.structs.replace(
            record,
            host=platform.node(),
            had_node_state=bool(_contents(folders.node_state)),
            had_etcd_account=_exists(ETCD_ACCOUNT),
        )
        return cls(folders, record)

    def path(self, name: str) -> Path:
        return self.folders.settings / name

    def begin(self) -> None:
        """Creates and locks the settings folder, and writes ``installed.json``.

        That file comes first, so that the next run recognizes an interrupted installation and
        removes it.
        """
        if not self.folders.settings.exists():
            self.folders.settings.mkdir(parents=True)
            self.folders.settings.chmod(0o755 if self.folders.is_system else 0o700)
        _lock(self.folders.settings)
        self.write(RECORD, msgspec.json.encode(self.record).decode())

    def complete(self) -> None:
        self.update(is_complete=True)

    def update(self, **changes: object) -> None:
        self.record = msgspec.structs.replace(self.record, **changes)
        self.write(RECORD, msgspec.json.encode(self.record).decode())

    def write(self, name: str, content: str) -> None:
        """Writes a file, unless it has this content. Only its owner can read a new file."""
        path = self.path(name)
        if not path.exists() or path.read_bytes() != content.encode():
            write = write_mounted_secret if name in _CLIENT_FILES else write_secret
            write(str(path), content)

    def write_shared(self, files: Mapping[str, str]) -> None:
        """Writes the files of a ticket."""
        for field, name in (SHARED_FILES | {AUTHORITY_KEY: AUTHORITY_KEY}).items():
            if field in files:
                self.write(name, files[field])

    def grant_access(self) -> None:
        """Creates etcd's account, and lets the engines, the node and etcd read what each needs."""
        self._fill_client_folder()
        if not self.folders.is_system:
            return
        if not _exists(ETCD_ACCOUNT):
            options = ["--system", "--user-group", "--no-create-home", "--home-dir=/nonexistent"]
            run("useradd", *options, "--shell=/bin/false", ETCD_ACCOUNT)
        engines = pwd.getpwnam(self.record.user).pw_uid
        etcd_group = grp.getgrnam(ETCD_ACCOUNT).gr_gid
        # Make the engines' user the cluster key's owner. Group access would expose the key to the
        # other members of that user's group.
        access = {
            host_files.CLIENT_FILE: (0, 0, 0o644),
            SHARED_FILES["key_file"]: (engines, 0, 0o600),
            SHARED_FILES["etcd.ca_file"]: (0, 0, 0o644),
            SHARED_FILES["etcd.cert_file"]: (0, etcd_group, 0o640),
            SHARED_FILES["etcd.key_file"]: (0, etcd_group, 0o640),
        }
        for name, (owner, group, mode) in access.items():
            if self.path(name).exists():
                os.chown(self.path(name), owner, group)
                self.path(name).chmod(mode)

    def change_user(self, user: str) -> None:
        """Makes ``user`` the node's user and the owner of the cluster key file.

        The file gets a new inode, because the previous user may still have the old one open.
        """
        self.update(user=user)
        self.grant_access()
        if (key := self.path(SHARED_FILES["key_file"])).exists():
            write_secret(str(key), key.read_text())
            self._fill_client_folder()

    def _fill_client_folder(self) -> None:
        """Links ``client.toml`` and the cluster key into the ``client`` subfolder.

        Each file keeps its inode, which a container may have bind-mounted, and its path stays valid
        throughout. If a tool such as rsync has replaced the key file, the link is recreated. The
        key uses a hard link, because scripts copy it with tools that do not follow symlinks.
        """
        folder = self.path(host_files.CLIENT_FOLDER)
        if not folder.exists():
            folder.mkdir()
            folder.chmod(0o755)
        temporary = folder / ".new"
        for path in map(self.path, _CLIENT_FILES):
            if path.is_symlink() or not path.exists():
                continue
            if path.name != host_files.CLIENT_FILE and _is_same(path, folder / path.name):
                continue
            try:
                temporary.unlink(missing_ok=True)
                temporary.hardlink_to(path)
                temporary.replace(folder / path.name)
                temporary.unlink(missing_ok=True)  # A rename onto the same inode does nothing.
                if path.name == host_files.CLIENT_FILE:
                    temporary.symlink_to(f"{folder.name}/{path.name}")
                    temporary.replace(path)
            except OSError as e:
                say(
                    f"{path} cannot be moved to {folder} ({e.strerror}), so containers must mount "
                    "it."
                )

    def remove_etcd(self) -> None:
        """Removes etcd's data and settings. Its process must have exited."""
        self.update(etcd_program="")
        self.path(ETCD_SETTINGS).unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            shutil.rmtree(self.folders.etcd_data / "member")

    def remove(self, *, keep_node_state: bool = False) -> None:
        """Removes the files and etcd's account. The processes must have exited."""
        folders = self.folders
        state = [folders.etcd_data, folders.background]
        if self.record.is_complete and not (keep_node_state or self.record.had_node_state):
            state.append(folders.node_state)
        for folder in state:
            remove_folder(folder)
        if folders.is_system and not self.record.had_etcd_account and _exists(ETCD_ACCOUNT):
            run("userdel", ETCD_ACCOUNT)
            with suppress(Failure):  # Most systems have removed the group with its user.
                run("groupdel", ETCD_ACCOUNT)
        if self.path(RECORD).exists():
            self.record = msgspec.structs.replace(self.record, is_complete=False)
            self.begin()  # If this command is killed now, the next one removes the rest.
        for name in (TERM_FILE, PEERS_FILE, RECORDS_FILE):
            (folder_of_notes(folders.settings) / name).unlink(missing_ok=True)
        for name in (*_FILES, RECORD):
            self.path(name).unlink(missing_ok=True)
        parents = [folders.settings] if folders.is_system else [folders.state, folders.settings]
        if not self.record.had_node_state:
            parents.insert(0, folders.node_state)
        for folder in (self.path(host_files.CLIENT_FOLDER), *parents):
            with suppress(OSError):  # A folder that still has files stays.
                folder.rmdir()


def remove_folder(folder: Path) -> None:
    """Removes a folder if it exists. A mount point, or a link to a folder, is only emptied."""
    for path in _contents(folder):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    with suppress(OSError):
        folder.rmdir()


def _contents(folder: Path) -> list[Path]:
    """Returns a folder's entries, excluding ``lost+found``."""
    return [path for path in folder.glob("*") if path.name != "lost+found"]


_locked: set[tuple[int, int]] = set()


def _lock(folder: Path) -> None:
    """Locks the folder, if it exists, until this process exits. Raises Failure if it is locked.

    Without the lock, a concurrent command would mistake an installation in progress for an
    interrupted one, and remove it.
    """
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError:
        return
    status = os.fstat(descriptor)
    try:
        if (status.st_dev, status.st_ino) not in _locked:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _locked.add((status.st_dev, status.st_ino))
            return
    except BlockingIOError:
        os.close(descriptor)
        raise Failure(f"another p2pkv command is changing {folder}: wait for it", USAGE) from None
    except OSError:  # Some network file systems lock no folders.
        pass
    os.close(descriptor)


def engines_user(folders: HostFolders, given: str | None) -> str:
    """Returns the user as which the node will run. Root must specify one. Raises Failure."""
    if not folders.is_system:
        own = str(os.geteuid())
        with suppress(KeyError):  # A container's user may have no name.
            own = pwd.getpwuid(os.geteuid()).pw_name
        if given not in (None, own):
            raise Failure(
                f"--user {given}: run this as that user, or as root without {host_files.VARIABLE}",
                USAGE,
            )
        return own
    if given is None and sys.stdin.isatty():
        given = str(typer.prompt("Which user runs the engines?", err=True))
    if given is None:
        raise Failure(
            "pass --user, the user that runs the engines (root is allowed): the node runs as that "
            "user, since no other user can open its shared memory",
            USAGE,
        )
    if not _exists(given):
        raise Failure(
            f"there is no user {given!r}: create it with `useradd --system {given}`", USAGE
        )
    return given


def _is_same(path: Path, other: Path) -> bool:
    return other.exists() and path.samefile(other)


def _exists(user: str) -> bool:
    try:
        pwd.getpwnam(user)
    except KeyError:
        return False
    return True
