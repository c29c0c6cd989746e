"""Reconfigures an installed host when ``p2pkv init`` or ``p2pkv join`` is run again.

``plan()`` validates all input and changes nothing. ``applied()`` stops the node before it writes
the new settings, so a killed command never leaves a node running with settings that differ from its
file.
"""

from __future__ import annotations

import os
import platform
import pwd
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from p2pkv.commands import survey
from p2pkv.commands.drain import request_drain
from p2pkv.commands.hosts import addresses, own_etcd, requirements, settings
from p2pkv.commands.hosts.installation import (
    NODE_SETTINGS,
    SHARED_FILES,
    TICKET,
    Installation,
    engines_user,
)
from p2pkv.commands.hosts.programs import run
from p2pkv.commands.hosts.services import require_node_access, services_of
from p2pkv.commands.hosts.ticket import OF_THE_CLUSTER
from p2pkv.commands.output import FAILED, USAGE, Failure, progress, say
from p2pkv.config import ClientConfig, NodeConfig, config_sources, replace
from p2pkv.config.config_sources import variable_of
from p2pkv.errors import P2PKVError
from p2pkv.host.node_lock import remove_stale_locks
from p2pkv.transport.zeromq import endpoint_of
from p2pkv.types import NodeId

_FOR_GOOD = "cannot be changed after the cluster is created"
_FIXED = {
    **dict.fromkeys(OF_THE_CLUSTER, f"is shared by all hosts, so edit {NODE_SETTINGS} on each"),
    "encrypt": "is changed by `p2pkv init --encrypt` on each host",
    "cluster": _FOR_GOOD,
    "bucket_count": _FOR_GOOD,
    "replication_factor": "is changed for the whole cluster by `p2pkv replicas`",
    "node_id": "identifies this node's memory and disk until `p2pkv leave`",
}
"""The settings that rerunning ``init`` or ``join`` cannot change, each with the reason to print."""


class HostChange(NamedTuple):
    """A host's current and requested settings and user."""

    before: NodeConfig
    config: NodeConfig
    user_before: str
    user: str
    variables: dict[str, str | None]
    """The new values of the changed variables in p2pkv.env. None removes a variable."""

    @property
    def summary(self) -> str:
        """Lists the changed variables and any change of user, or is "" if nothing changes."""
        return ", ".join(
            [*self.variables, *(["the user"] if self.user != self.user_before else [])]
        )


def plan(
    host: Installation, flags: Mapping[str, Any], user: str | None, task: str | None
) -> HostChange:
    """Returns the change that options and the environment request. Raises Failure or ConfigError.

    ``task`` is --renew, --revoke, --take-over or None. A working node must keep running during such
    a task, so a settings change, which needs a restart, is then rejected.
    """
    before = settings.installed(host)
    options = {field: value for field, value in flags.items() if value is not None}
    if "memory_limit_bytes" in options and not host.record.has_node:
        raise Failure(
            "--memory: this host has no node, since it was set up with --etcd-only", USAGE
        )
    given = _from_variables(host, before, options) | options
    if not addresses.is_own(before.bind):
        _require_same_host(host, before, is_told="bind" in options)
        given["bind"] = given.get("bind") or _choose_address(host, before)
    config = replace(before, **given)
    for field in _differences(before, config):
        # Hosts change their encryption one at a time, but only by an explicit option.
        if field in _FIXED and not (field == "encrypt" and field in options):
            raise Failure(f"{_why_fixed(before, field)}; nothing was changed", USAGE)
    config = replace(config, **_consequences(before, config))
    addresses.free_port(config.bind, 0, set())
    settings.node_file(config)  # This rejects settings that cannot be serialized.
    if host.record.has_node and config.memory_limit_bytes > before.memory_limit_bytes:
        requirements.require_memory(config)
    user = host.record.user if user is None else engines_user(host.folders, user)
    if user != host.record.user:
        require_node_access(host, user)
    former = settings.read_variables(host.path(NODE_SETTINGS))
    written = settings.node_variables(config)
    variables = {name: written.get(name) for name in map(variable_of, _differences(before, config))}
    if not task:
        ucx = settings.ucx_variables()
        variables |= {name: ucx[name] for name in ucx if former.get(name) != ucx[name]}
        if host.folders.has_systemd:  # systemd ignores `export` lines, so rewrite them without it.
            variables = {name: former[name] for name in settings.exported(host)} | variables
    change = HostChange(before, config, host.record.user, user, variables)
    if task and change.summary and addresses.is_own(before.bind):
        raise Failure(f"nothing was done: change {change.summary} in a run without {task}", USAGE)
    return change


def _differences(one: NodeConfig, other: NodeConfig) -> list[str]:
    fields = config_sources.fields(NodeConfig)
    return [field for field in fields if attrgetter(field)(one) != attrgetter(field)(other)]


def _why_fixed(config: NodeConfig, field: str) -> str:
    return f"{field} = {config_sources.shown(field, attrgetter(field)(config))} {_FIXED[field]}"


def _from_variables(
    host: Installation, before: NodeConfig, options: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the environment's settings to apply on a rerun, and warns of ignored changes."""
    known = config_sources.fields(ClientConfig)
    source = config_sources.from_environment(NodeConfig, os.environ, known)
    # Skip key and certificate paths, since the first run installed copies of those files, and
    # etcd's endpoints, which a take-over may have changed.
    skipped = {*SHARED_FILES, "etcd.endpoints", *options}
    given = {f: value for f, (value, _) in source.items() if f not in skipped}
    # Operators source p2pkv.env to run commands such as `drain`. Such a shell may hold stale
    # values, which must not revert later edits to the file.
    has_read_the_file = {"key_file", "node_id", "control_port", "drain_timeout_s"} <= source.keys()
    in_the_file = settings.read_variables(host.path(NODE_SETTINGS))
    for field in _differences(before, replace(before, **given | dict(options))):
        if field not in given:
            continue
        if has_read_the_file and variable_of(field) in in_the_file:
            why = f"this shell has sourced {NODE_SETTINGS}, and may have a stale value"
        elif field in OF_THE_CLUSTER:
            why = _why_fixed(before, field)
        else:
            continue
        say(f"{variable_of(field)} is ignored: {why}.")
        del given[field]
    return given


def _require_same_host(host: Installation, before: NodeConfig, *, is_told: bool) -> None:
    """Raises Failure if the settings belong to another host, rather than to this host's old IP.

    ``is_told`` is True if --address was given.
    """
    # Compare host names only for a user's folder. The system folder is never shared, and a cloud
    # host's name changes with its address.
    if not (is_told or host.folders.is_system or host.record.host == platform.node()):
        addresses.require_own(before.bind, host.folders.settings)
    endpoint = endpoint_of(before.advertised, before.control_port)
    (response,) = survey.ask_nodes(settings.as_operator(before), [endpoint]).values()
    if response.stats and response.stats.member.node == before.node_id:
        raise Failure(
            f"node {before.node_id!r} runs at {before.advertised}, so {host.folders.settings} is "
            "that host's. If it is a copy, run `p2pkv leave --force` here, and join again",
            USAGE,
        )


def _choose_address(host: Installation, config: NodeConfig) -> str:
    if not host.record.etcd_program:
        with suppress(Failure):
            return addresses.toward_etcd(config.etcd.endpoints)
    return addresses.own_address()


def _consequences(before: NodeConfig, config: NodeConfig) -> dict[str, Any]:
    """Recomputes derived settings, such as ``drain_timeout_s``, unless the operator has set
    them."""
    derived: dict[str, Any] = {}
    if config.bind != before.bind:
        if config.http and config.http[0] == before.bind:
            derived["http_address"] = addresses.with_port(config.bind, config.http[1])
        if config.advertise == before.bind == before.advertise:
            derived["advertise"] = config.bind
    if config.drain_timeout_s == before.drain_timeout_s == settings.drain_timeout_s(before):
        derived["drain_timeout_s"] = settings.drain_timeout_s(config)
    advised = settings.metadata_limit_bytes(before)
    if config.metadata_limit_bytes == before.metadata_limit_bytes == advised:
        derived["metadata_limit_bytes"] = settings.metadata_limit_bytes(config)
    if config.disk_path != before.disk_path:
        derived["disk_path"] = [os.path.abspath(path) for path in config.disk_path]
    return derived


@contextmanager
def applied(host: Installation, change: HostChange) -> Iterator[None]:
    """Stops the node and writes the new settings. The ``with`` block then starts the processes.

    If the block fails, this restores the previous settings, restarts the node and raises Failure.
    """
    former, variables = settings.read_variables(host.path(NODE_SETTINGS)), change.variables
    try:
        if change.summary:
            say(f"Changing {change.summary}.")
            _write(host, change.before, variables, change.user)
        yield
    except (Failure, P2PKVError, OSError) as e:
        if not change.summary or not addresses.is_own(change.before.bind):
            raise
        _write(host, change.config, {n: former.get(n) for n in variables}, change.user_before)
        if host.record.etcd_program:  # etcd may already have moved to the new address.
            config = own_etcd.start(host, settings.installed(host))
            host.write(TICKET, settings.ticket_for(config).encode())
        if host.record.has_node:
            say(str(e))
            services_of(host).start_node(settings.installed(host))
            code = e.code if isinstance(e, Failure) else FAILED
            raise Failure(
                "the change was rolled back, and the node is running with its previous settings",
                code,
            ) from None
        raise


def _write(
    host: Installation, running: NodeConfig, variables: Mapping[str, str | None], user: str
) -> None:
    if host.record.has_node:
        with progress("stopping the node"):
            services_of(host).stop_node(running)
    settings.edit_node_file(host, variables)
    config = settings.installed(host)
    if user != host.record.user:
        _change_owner(host, config, user)
        host.change_user(user)
    if host.record.has_node:
        settings.write_seeds(host, config, ())


def _change_owner(host: Installation, config: NodeConfig, user: str) -> None:
    """Chowns the stopped node's memory, state and disk files to ``user``, preserving its cache."""
    remove_stale_locks(keeps_records=False)
    account = pwd.getpwnam(user)
    owner = f"+{account.pw_uid}:+{account.pw_gid}"
    paths = requirements.memory_files(config)
    for folder in filter(Path.is_dir, map(Path, config.disk_path)):
        paths += [folder.resolve(), *folder.glob("p2pkv.*")]
    former = host.path(SHARED_FILES["key_file"]).stat().st_uid
    with suppress(KeyError):  # The former user's account may be gone.
        former = pwd.getpwnam(host.record.user).pw_uid
    # Change only the previous user's files and follow no symlinks, because anyone can create files
    # in /dev/shm, and that user could plant links in its folders.
    options = ["--no-dereference", f"--from=+{former}"]
    if paths:
        run("chown", *options, owner, *paths)
    if host.folders.node_state.exists():
        run("chown", "--recursive", *options, owner, host.folders.node_state.resolve())


def finish(host: Installation) -> None:
    """Cancels the drain of an interrupted ``leave``, and refreshes the seeds in ``client.toml``."""
    if not host.record.has_node:
        return
    config = settings.installed(host)
    if host.record.is_leaving:
        request_drain(settings.as_operator(config), NodeId(config.node_id), draining=False)
        host.update(is_leaving=False)
    if trial := requirements.trial_in_the_way(host, config):
        say(f"p2pkv: warning: {trial}")
    try:
        settings.write_seeds(host, config, settings.seeds_in(own_etcd.read_cluster(config)))
    except (P2PKVError, Failure) as e:  # A running node does not need etcd.
        say(f"p2pkv: warning: {e}")
