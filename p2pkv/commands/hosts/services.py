"""Runs a host's etcd and node as systemd units or background processes."""

from __future__ import annotations

import grp
import hashlib
import os
import pwd
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pkv.commands.hosts import etcd_log, settings, units
from p2pkv.commands.hosts.addresses import reach
from p2pkv.commands.hosts.installation import (
    ETCD_ACCOUNT,
    ETCD_SETTINGS,
    NODE_SETTINGS,
    UNITS,
    Installation,
)
from p2pkv.commands.hosts.programs import pause, run
from p2pkv.commands.local_cluster import tail
from p2pkv.commands.output import USAGE, Failure, say, size
from p2pkv.commands.secret_files import check_writable, write_secret
from p2pkv.config import NodeConfig, config_sources
from p2pkv.host.local_state import ProcessIdentity
from p2pkv.host.processes import start_time
from p2pkv.host.systemd import START_MAX_S

NODE = "p2pkv"
ETCD = "p2pkv-etcd"
STOP_MARGIN_S = 30
"""A process is killed if it has not exited this long after its drain_timeout_s."""
OOM_SCORE_ADJUST = -900
"""Protects a background node from the OOM killer, like OOMScoreAdjust in the systemd unit. Killing
the node would not free its shared memory."""
LOG_ROOM_BYTES = 1 << 20
"""A process is started in the background only if its log can grow by this much."""
_POLL_S = 0.1
_FIRST_LOGIN_USER = 1000
_LINGERING = Path("/var/lib/systemd/linger")
_HOMES = ("/home/", "/root/", "/run/user/")
_PRIVATE_TMP = ("/tmp/", "/var/tmp/")
_PASSED_ON = ("PATH", "LANG", "LC_", "TZ", "LD_LIBRARY_PATH", "PYTHON", "UCX_", "P2PKV_")
_NODE_ARGUMENTS = ("-P", "-m", "p2pkv", "node")
_OUR_NODE_COMMAND = re.compile(r'(?m)^ExecStart="[^"]*" (?:"-P" )?"-m" "p2pkv" "node"$')
_MOUNTS_OF_0_9 = re.compile(
    r"# The drives of disk_path\. `p2pkv init` rewrites the next line\.\n(RequiresMountsFor=.*\n?)?"
)
"""Version 0.9 wrote these lines into the drop-in. They stop the node when a drive vanishes."""


class SystemdServices:
    """Installs, starts and removes the systemd units of etcd and the node."""

    def __init__(self, host: Installation) -> None:
        self._host = host
        self._began = 0

    def start_etcd(self, config: NodeConfig) -> None:
        command = _quoted([self._host.record.etcd_program])
        text = units.ETCD.format(etcd_account=ETCD_ACCOUNT, command=command)
        self._start(ETCD, {f"{ETCD}.service": text})

    def change_etcd(self, program: str) -> None:
        """Stops etcd, and configures ``program`` as its binary for the next start."""
        self.stop_etcd()
        if (unit := UNITS / f"{ETCD}.service").exists():
            write_secret(str(unit), with_program(unit.read_text(), program))
        self._host.update(etcd_program=program)

    def is_running(self, name: str) -> bool:
        return run("systemctl", "show", "--value", "--property=MainPID", name).strip() != "0"

    def require_room(self, user: str) -> None:
        """Raises Failure if the node's unit file is unwritable, for example on a full disk.

        Logs go to the journal, so no space is required for them.
        """
        check_writable(str(UNITS / f"{NODE}.service"))

    def start_node(self, config: NodeConfig) -> None:
        self._set_lingering(self._host.record.user)
        unit, drop_in = UNITS / f"{NODE}.service", UNITS / f"{NODE}.service.d/host.conf"
        _set_drives(config.disk_path)
        former = drop_in.read_text() if drop_in.exists() else ""
        on_this_host = drop_in_for(config, self._host.record.user, former)
        if former not in ("", on_this_host):
            write_secret(str(drop_in), on_this_host)
            if _OUR_NODE_COMMAND.findall(former) != _OUR_NODE_COMMAND.findall(on_this_host):
                say(f"The node will use {sys.executable} after its next restart.")
        if unit.exists() and hashlib.sha256(unit.read_bytes()).hexdigest() in units.FORMER_NODES:
            unit.write_text(units.NODE)
        files = {
            f"{NODE}.service.d/host.conf": on_this_host,
            unit.name: units.NODE,
            "system-p2pkv.slice": units.SLICE,
        }
        self._start(NODE, files)  # `systemctl enable` also reloads the units.

    def _set_lingering(self, user: str | None) -> None:
        """Enables lingering, so that logind keeps the node's /dev/shm files when ``user`` logs out.

        Any lingering that was enabled for a previous user is disabled. Pass None to do only that.
        """
        if (former := self._host.record.lingering_user) not in ("", user):
            with suppress(Failure):  # The user may be gone.
                run("loginctl", "disable-linger", former)
            self._host.update(lingering_user="")
        if not user or pwd.getpwnam(user).pw_uid < _FIRST_LOGIN_USER:
            return
        if not (_LINGERING / user).exists():
            self._host.update(lingering_user=user)
            try:
                run("loginctl", "enable-linger", user)
            except Failure as e:
                say(
                    f"{e}\nIf logind runs, it may remove the node's memory when {user} logs out. "
                    "RemoveIPC=no in logind.conf prevents that."
                )

    def stop_node(self, config: NodeConfig) -> None:
        if (UNITS / f"{NODE}.service").exists():
            run("systemctl", "stop", f"{NODE}.service")

    def interrupt_node(self) -> None:
        """Makes the node stop without finishing its drain."""
        with suppress(Failure):  # The node may have stopped already.
            run("systemctl", "kill", "--signal=SIGINT", f"{NODE}.service")

    def _start(self, name: str, files: Mapping[str, str]) -> None:
        for file, text in files.items():
            path = UNITS / file
            if not path.exists():  # The operator may have edited it.
                _write_unit(path, text)
        self._began = int(time.time())
        try:
            run("systemctl", "enable", "--now", f"{name}.service")
        except Failure as e:
            raise did_not_start(name, self.log_tail(name) or str(e)) from None

    def log_tail(self, name: str) -> str:
        """Returns the tail of a unit's log since its last start, or "" if journalctl fails."""
        with suppress(Failure):
            run("journalctl", "--sync")
            command = ["journalctl", f"--unit={name}", "--output=cat", f"--since=@{self._began}"]
            if name == ETCD:
                return etcd_log.summary(run(*command))
            return run(*command, "--lines=12").strip()
        return ""

    def remove_node(self, config: NodeConfig) -> None:
        _set_drives(())
        self._remove(NODE, "system-p2pkv.slice")
        self._set_lingering(None)

    def stop_etcd(self) -> None:
        if (UNITS / f"{ETCD}.service").exists():
            run("systemctl", "stop", f"{ETCD}.service")

    def remove_etcd(self) -> None:
        self._remove(ETCD)

    def _remove(self, name: str, *other_units: str) -> None:
        unit = UNITS / f"{name}.service"
        if unit.exists():
            run("systemctl", "disable", "--now", unit.name)
            with suppress(Failure):  # systemd has already unloaded a unit that has not failed.
                run("systemctl", "reset-failed", unit.name)
        drop_ins = UNITS / f"{unit.name}.d"
        for path in (unit, drop_ins / "host.conf", *(UNITS / other for other in other_units)):
            path.unlink(missing_ok=True)
        with suppress(OSError):  # A folder with the operator's own files stays.
            drop_ins.rmdir()
        run("systemctl", "daemon-reload")

    def advice(self) -> str:
        return "It runs under systemd, also after a reboot. `journalctl -u p2pkv` shows its log."


def drop_in_for(config: NodeConfig, user: str, former: str) -> str:
    """Returns the text of the node's systemd drop-in, ``host.conf``.

    ``former`` is the existing text, or "". Only the lines that depend on the settings are updated,
    so the operator's other edits are preserved.
    """
    stop_s = int(config.drain_timeout_s) + STOP_MARGIN_S
    command = _quoted([sys.executable, *_NODE_ARGUMENTS])
    text = former or units.NODE_ON_THIS_HOST.format(
        user=user, etcd_account=ETCD_ACCOUNT, command=command, stop_s=stop_s
    )
    if not _is_hidden(sys.executable):
        text = _OUR_NODE_COMMAND.sub(lambda _: f"ExecStart={command}", text)
    text = re.sub(r"(?m)^User=.*", lambda _: f"User={user}", text)
    text = re.sub(r"(?m)(?<=^TimeoutStopSec=)\d+$", lambda n: str(max(int(n[0]), stop_s)), text)
    # Update the quoted ReadWritePaths line that version 0.5 wrote. The "-" prefix lets the unit
    # start even if a directory is missing.
    paths = _quoted([f"-{path}" for path in config.disk_path])
    line = f"ReadWritePaths={paths}\n" if paths else ""
    text = re.sub(r'(?m)^ReadWritePaths=".*\n?', lambda _: line, text, count=1)
    if any(f"{os.path.realpath(path)}/".startswith(_HOMES) for path in config.disk_path):
        text = text.replace("ProtectHome=read-only", "ProtectHome=no")
    return _MOUNTS_OF_0_9.sub("", text)


def _set_drives(paths: Sequence[str]) -> None:
    """Makes the node start only once these directories are mounted, without stopping with them."""
    target, drop_in = UNITS / f"{NODE}-drives.target", UNITS / f"{NODE}.service.d/drives.conf"
    # systemd takes only absolute paths, and follows no links.
    if real := [os.path.realpath(path) for path in paths if os.path.isabs(path)]:
        _write_unit(target, units._DRIVES_TARGET.format(paths=_quoted(real)))
        _write_unit(drop_in, units._NODE_WITH_DRIVES)
    else:
        drop_in.unlink(missing_ok=True)
        target.unlink(missing_ok=True)


def _write_unit(path: Path, text: str) -> None:
    if not path.exists() or path.read_text() != text:
        path.parent.mkdir(exist_ok=True)
        write_secret(str(path), text)  # It is atomic.
        path.chmod(0o644)


def with_program(unit: str, program: str) -> str:
    """Replaces the executable in a unit's ExecStart line, and keeps its arguments."""
    return re.sub(r'(?m)(?<=^ExecStart=)("[^"]*"|\S+)', lambda _: _quoted([program]), unit)


def _quoted(words: Sequence[str]) -> str:
    """Quotes and escapes the words for a systemd unit file."""
    escaped = (word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") for word in words)
    return " ".join(f'"{word}"' for word in escaped)


class BackgroundServices:
    """Runs etcd and the node as detached processes, without systemd or automatic restarts."""

    def __init__(self, host: Installation) -> None:
        self._host = host
        self._folder = host.folders.background

    def start_etcd(self, config: NodeConfig) -> None:
        def listens(_: bytes) -> bool:
            with suppress(Failure):
                return bool(reach(config.etcd.endpoints[0], "etcd"))
            return False

        self._make_folder(self._host.folders.etcd_data, ETCD_ACCOUNT)
        if self._host.folders.is_system:
            adopt_restored_data(self._host.folders.etcd_data, ETCD_ACCOUNT)
        environ = {n: text for n, text in self._inherited().items() if not n.startswith("ETCD_")}
        environ |= settings.read_variables(self._host.path(ETCD_SETTINGS))
        self._start(ETCD, [self._host.record.etcd_program], environ, ETCD_ACCOUNT, listens)

    def change_etcd(self, program: str) -> None:
        self.stop_etcd()
        self._host.update(etcd_program=program)

    def is_running(self, name: str) -> bool:
        return self._running(name) is not None

    def require_room(self, user: str) -> None:
        """Raises Failure if there is no disk space for ``user`` to log, or no PID file can be
        written."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        disk = os.statvfs(self._folder)
        free = (disk.f_bfree if user == "root" else disk.f_bavail) * disk.f_frsize
        if disk.f_blocks and free < LOG_ROOM_BYTES:  # Some file systems report no size.
            raise Failure(
                f"the disk of {self._folder} has {size(free)} free, but a start needs "
                f"{size(LOG_ROOM_BYTES)} for its log: free some space, and run this again"
            )
        check_writable(str(self._folder / f"{NODE}.json"))

    def start_node(self, config: NodeConfig) -> None:
        user = self._host.record.user
        self._make_folder(self._host.folders.node_state, user)
        in_the_file = settings.read_variables(self._host.path(NODE_SETTINGS))
        environ = config_sources.as_environment(config, {**self._inherited(), **in_the_file})
        environ["XDG_STATE_HOME"] = str(self._host.folders.state)
        command = [sys.executable, *_NODE_ARGUMENTS, "--json"]
        self._start(NODE, command, environ, user, lambda log: b'"event":"ready"' in log)
        if process := self._running(NODE):
            with suppress(OSError):  # Only root may lower it.
                Path(f"/proc/{process.pid}/oom_score_adj").write_text(str(OOM_SCORE_ADJUST))

    def _inherited(self) -> Mapping[str, str]:
        """Returns the environment for a child process.

        In a system-wide installation the child runs as another user, so it gets only those of
        root's variables that match ``_PASSED_ON``.
        """
        if not self._host.folders.is_system:
            return os.environ
        return {name: text for name, text in os.environ.items() if name.startswith(_PASSED_ON)}

    def _make_folder(self, path: Path, user: str) -> None:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self._host.folders.is_system:
            account = pwd.getpwnam(user)
            os.chown(path, account.pw_uid, account.pw_gid)

    def _start(
        self,
        name: str,
        command: Sequence[str],
        environ: Mapping[str, str],
        user: str,
        is_ready: Callable[[bytes], bool],
    ) -> None:
        """Starts the process unless it runs, and waits until ``is_ready`` accepts its log."""
        if self._running(name):
            return
        self.require_room(user)
        log = self._folder / f"{name}.log"
        with suppress(FileNotFoundError):
            log.replace(log.with_suffix(".previous.log"))
        account = as_user(user, ETCD_ACCOUNT) if self._host.folders.is_system else {}
        with log.open("wb") as output:
            process = subprocess.Popen(
                command,
                env=environ,
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                **account,
            )
        identity = ProcessIdentity(name, process.pid, start_time(process.pid) or 0, str(log))
        (self._folder / f"{name}.json").write_bytes(msgspec.json.encode(identity))
        deadline = time.monotonic() + START_MAX_S
        while not is_ready(log.read_bytes()):
            if process.poll() is not None or time.monotonic() > deadline:
                raise did_not_start(name, self.log_tail(name))
            pause(_POLL_S)

    def log_tail(self, name: str) -> str:
        log = self._folder / f"{name}.log"
        return etcd_log.summary(log.read_text(errors="replace")) if name == ETCD else tail(log)

    def _running(self, name: str) -> ProcessIdentity | None:
        try:
            saved = (self._folder / f"{name}.json").read_bytes()
            process = msgspec.json.decode(saved, type=ProcessIdentity)
        except (FileNotFoundError, msgspec.DecodeError, RecursionError):
            return None
        return process if process.alive else None

    def stop_node(self, config: NodeConfig) -> None:
        self._stop(NODE, config.drain_timeout_s + STOP_MARGIN_S)

    def interrupt_node(self) -> None:
        if process := self._running(NODE):
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGINT)

    def remove_node(self, config: NodeConfig) -> None:
        self.stop_node(config)

    def stop_etcd(self) -> None:
        self._stop(ETCD, STOP_MARGIN_S)

    def remove_etcd(self) -> None:
        self.stop_etcd()

    def _stop(self, name: str, timeout_s: float) -> None:
        process = self._running(name)
        if process is None:
            return
        deadline = time.monotonic() + timeout_s
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGTERM)
            while process.alive:
                if time.monotonic() > deadline:
                    os.kill(process.pid, signal.SIGKILL)
                pause(_POLL_S)

    def advice(self) -> str:
        return (
            f"It runs in the background, with its logs and process ids in {self._folder}.\n"
            "After a reboot or a crash, run this command again."
        )


def did_not_start(name: str, log: str) -> Failure:
    return Failure(f"{name} did not start. The end of its log:\n{log}")


def adopt_restored_data(folder: Path, user: str) -> None:
    """Chowns etcd data that root has restored to ``user``, as systemd does for a StateDirectory."""
    member = folder / "member"
    # Only root can create a root-owned directory, so etcd's user cannot trigger this chown.
    if member.is_dir() and member.lstat().st_uid == 0:
        run("chown", "--recursive", "--no-dereference", f"{user}:", member)


def services_of(host: Installation) -> SystemdServices | BackgroundServices:
    return SystemdServices(host) if host.folders.has_systemd else BackgroundServices(host)


def as_user(user: str, *more_groups: str) -> dict[str, Any]:
    """Returns the ``subprocess`` keyword arguments with which root runs a process as ``user``."""
    account = pwd.getpwnam(user)
    groups = os.getgrouplist(user, account.pw_gid)
    groups += [grp.getgrnam(name).gr_gid for name in more_groups]
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": groups}


def _is_hidden(program: str) -> bool:
    return any(path.startswith(_PRIVATE_TMP) for path in (program, os.path.realpath(program)))


def _require_visible(host: Installation, unit: str, program: str) -> None:
    """Raises Failure if the program is in /tmp or /var/tmp, which PrivateTmp hides from the
    unit."""
    if host.folders.has_systemd and _is_hidden(program):
        raise Failure(
            f"the unit {unit} cannot run {program}, because systemd hides /tmp and /var/tmp from "
            "it: install that elsewhere, such as in /opt or /usr/local",
            USAGE,
        )


def require_access(host: Installation) -> None:
    """Raises Failure if the node's user cannot run p2pkv, or etcd's user cannot run etcd."""
    require_node_access(host, host.record.user)
    require_etcd_access(host, host.record.etcd_program)


def require_node_access(host: Installation, user: str) -> None:
    if host.folders.is_system and host.record.has_node:
        if not (UNITS / f"{NODE}.service").exists():  # An installed unit keeps its own Python.
            _require_visible(host, NODE, sys.executable)
        _require_runnable(user, sys.executable, "-P", "-c", "import p2pkv.node")


def require_etcd_access(host: Installation, program: str) -> None:
    if host.folders.is_system and program:
        _require_visible(host, ETCD, program)
        _require_runnable(ETCD_ACCOUNT, program, "--version")


def _require_runnable(user: str, *command: str) -> None:
    try:
        subprocess.run(command, cwd="/", capture_output=True, check=True, **as_user(user))
    except (OSError, subprocess.CalledProcessError):
        raise Failure(
            f"the user {user} cannot run {' '.join(command)}: install it where every user "
            "can read it, such as in /opt or /usr/local",
            USAGE,
        ) from None
