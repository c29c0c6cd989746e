"""Registers engine fingerprints in the cluster, to diagnose why engines share no blocks.

A fingerprint is a digest of an engine's weights and settings. It is part of every key, so blocks of
another model, dtype or layout are never found. An unintended mismatch would thus show only as
unexplained misses. Each engine therefore stores a record of its fingerprint, and logs how other
engines of the same model differ.

Scanning for the records queries every node. In a cluster of more than 16 nodes, each record
therefore has a copy in one common bucket, and engines read only the copies.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from random import SystemRandom
from textwrap import shorten
from typing import TypeVar

import msgspec

from p2pkv.adapters import logs
from p2pkv.adapters.failure_log import REMIND_NS, FailureLog
from p2pkv.adapters.fingerprint.settings import differences, shown
from p2pkv.adapters.keys import Fingerprint
from p2pkv.client import Client
from p2pkv.client_access import NEIGHBOURS
from p2pkv.errors import ConfigError, P2PKVError, PermissionDenied
from p2pkv.protocol.wire import UNSHARED_MAX
from p2pkv.server.monitoring.formatting import printable

log = logs.logger(__name__)

T = TypeVar("T")

RECORDS = "kv-engines/"
"""The prefix of the keys that hold fingerprints. The digest follows it."""
SETTINGS_RECORDS = "kv-settings/"
"""The prefix of the keys that list settings. Their digest follows it."""
GROUP_RECORDS = "kv-groups/"
"""The prefix of the keys that hold ``blocks_per_group``. A fingerprint's digest and the value
follow it. The option changes keys but no fingerprint."""
NAME_RECORDS = "kv-names/"
"""The prefix of the keys that hold a model's served name. A fingerprint's digest follows it."""
COPIES = "{kv-records}"
"""The key of a record's copy begins with this hash tag."""
SHOWN = "/shown"
"""The key suffix of settings that ``shown`` has redacted."""
WEIGHTS, SETTINGS = "weights", "settings"
"""The names of these two digests in a fingerprint's ``extra``."""
NAMESPACE = "namespace"
UPDATE_TTL_S = 600.0
"""The TTL of a fingerprint record written after a weight update. Training produces a new
fingerprint in each step, so these records must expire. An engine renews only its current record.
"""
DIFFERENCES_SHOWN_MAX = 8
ADVICE = (
    "This engine's values come first. To share blocks, make the settings equal, or list those "
    "that do not affect the KV cache in harmless_settings of both engines. The other engine may "
    "have stopped since."
)
GROUP_ADVICE = "Give all engines the same value. The other engine may have stopped since."
RECORDS_MAX = 256
"""An engine compares its fingerprint with at most this many others."""
RECORD_BYTES_MAX = 1 << 20
TIMEOUT_S = 2.0
RENEW_S = 30.0
"""A record that was deleted, or lost with its node, is written again within this time. In a large
cluster the time grows with the number of nodes, since all engines of a model write to the same
node."""


class Announcer:
    """Writes and renews one engine's fingerprint record, on a thread that ``announce`` starts.

    ``compared`` gets the result of ``unshared`` after each comparison with the other records.
    """

    _mine: Fingerprint

    def __init__(
        self, client: Client, compared: Callable[[dict[str, str]], None] = lambda found: None
    ) -> None:
        self._client, self._on_compared = client, compared
        self._name = ""
        self._failure_log = FailureLog(log, REMIND_NS)
        self._settings: Mapping[str, str] = {}
        self._blocks_per_group: int | None = None
        self._updated = False
        self._compared = False
        self._may_write = True
        self._logged_lines: set[str] = set()
        """The lines of the last comparison."""
        self._due = threading.Event()
        self._thread: threading.Thread | None = None
        self._closed = False

    def announce(
        self,
        mine: Fingerprint,
        settings: Mapping[str, str],
        wait: bool = True,
        blocks_per_group: int | None = None,
        name: str = "",
    ) -> None:
        """See ``Cache.announce``. The engine serves its model under this ``name``."""
        log.info("fingerprint %s: %s", mine.digest(), mine)
        self._mine, self._settings, self._compared = mine, shown(settings), False
        self._blocks_per_group, self._name = blocks_per_group, name
        self._logged_lines = set()
        if wait:
            self._renew()
        else:
            self._due.set()
        if self._thread is None:
            self._thread = threading.Thread(target=self._keep, name="p2pkv-record", daemon=True)
            self._thread.start()

    def announce_update(self, mine: Fingerprint) -> None:
        """See ``Cache.announce_update``."""
        log.info("the weights have changed: the fingerprint is now %s", mine.digest())
        self._updated = True
        self._mine = mine
        self._due.set()

    def renew_soon(self) -> None:
        """Schedules a rewrite of the record, which may have been lost.

        All engines see a node recover at the same time. To avoid a thundering herd, engines in a
        large cluster wait for their periodic renewal.
        """
        if self._scale == 1 or not self._compared:
            self._due.set()

    @property
    def _scale(self) -> float:
        """Returns the node count divided by ``NEIGHBOURS``, but at least 1.

        Above 1, the cluster is too large for every engine to query every node.
        """
        table = self._client.router.table
        return max(1, len(table.members) / NEIGHBOURS) if table else 1

    def _keep(self) -> None:
        while True:
            self._due.wait(RENEW_S * self._scale * SystemRandom().uniform(0.5, 1.0))
            self._due.clear()
            if self._closed:
                return
            try:
                self._renew()
            except ConfigError as e:
                log.error("%s", e)

    def _renew(self) -> None:
        """Writes this engine's record, and then compares it with the others. Raises ConfigError.

        Writing first ensures that if two engines start concurrently, at least one sees the other.
        Comparing needs key scans, so it is repeated only if the record was missing or a call
        failed. An engine with a read-only tenant key cannot write a record, so it compares at every
        renewal until another engine has registered the same fingerprint.
        """
        mine = self._mine
        try:
            if (not self._write(mine) and self._compared) or self._updated:
                return
            records = self._read()
            settings = self._read_settings(_with_same_weights(mine, records).values())
            groups = self._read_other_groups(mine)
        except P2PKVError as e:
            self._compared = False
            self._failure_log.report(
                "cannot compare fingerprints with other engines yet", type(e).__name__, str(e)
            )
            return
        self._compared = True
        check_same(mine, records.get(mine.digest()))
        self._on_compared(unshared(mine, records, settings))
        lines = dict.fromkeys(others_of_model(mine, records, settings), logging.WARNING)
        for theirs in groups:
            line = (
                f"blocks of another engine with this fingerprint are not shared: blocks_per_group: "
                f"{self._blocks_per_group}, not {theirs}. {GROUP_ADVICE}"
            )
            lines[line] = logging.WARNING
        if others := with_other_weights(mine, records):
            lines[f"engines that differ only in their weights: {', '.join(others)}"] = logging.INFO
        self._notify({self._describe_status(mine, records): logging.INFO} | lines)

    def _describe_status(self, mine: Fingerprint, records: Mapping[str, Fingerprint]) -> str:
        if self._may_write or mine.digest() in records:
            return f"fingerprint {mine.digest()} is on record, one of {len(records)}"
        return (
            f"fingerprint {mine.digest()} is not on record: this engine's key is read-only, and no "
            "engine that saves blocks has this fingerprint yet"
        )

    def _notify(self, lines: Mapping[str, int]) -> None:
        """Logs each line at its level. A read-only engine skips the lines that it logged last."""
        for line, level in lines.items():
            if self._may_write or line not in self._logged_lines:
                log.log(level, "%s", line)
        self._logged_lines = set(lines)

    def _write(self, mine: Fingerprint) -> bool:
        """Writes the record unless the client is read-only. Returns True if it was missing.

        The record is soft-pinned, so it is evicted after the blocks but needs no pin quota.
        """
        key, ttl = RECORDS + mine.digest(), UPDATE_TTL_S if self._updated else None
        try:
            if self._settings:
                settings_key = SETTINGS_RECORDS + _extra(mine, SETTINGS) + SHOWN
                self._put(settings_key, msgspec.json.encode(self._settings))
            if (group := self._blocks_per_group) and not self._updated:
                self._put(f"{GROUP_RECORDS}{mine.digest()}/{group}", msgspec.json.encode(group))
            if self._name:  # A new deployment's name replaces that of the last one.
                name = msgspec.json.encode({"model": self._name})
                self._put(NAME_RECORDS + mine.digest(), name, ttl, replaces=not self._compared)
            was_missing = self._put(key, msgspec.json.encode(mine), ttl)
        except PermissionDenied:
            self._may_write = False
            return not self._client.exists(key, timeout=TIMEOUT_S)
        self._may_write = True
        return was_missing

    def _put(
        self, key: str, value: bytes, ttl: float | None = None, *, replaces: bool = False
    ) -> bool:
        """Writes a record, and its copy in a large cluster. Returns True if it was missing."""
        put = partial(
            self._client.put, if_absent=not replaces, soft_pin=True, ttl=ttl, timeout=TIMEOUT_S
        )
        was_missing = put(key, value) > 0
        return put(COPIES + key, value) > 0 if self._scale > 1 else was_missing

    def _read(self) -> dict[str, Fingerprint]:
        return self._records(RECORDS, Fingerprint, lambda digest: True)

    def _read_other_groups(self, mine: Fingerprint) -> list[int]:
        """Returns the other values of ``blocks_per_group`` among engines with this fingerprint."""
        if self._blocks_per_group is None:
            return []
        prefix, own = f"{GROUP_RECORDS}{mine.digest()}/", str(self._blocks_per_group)
        return sorted(self._records(prefix, int, lambda value: value != own).values())

    def _read_settings(self, others: Iterable[Fingerprint]) -> dict[str, Mapping[str, str]]:
        """Returns the redacted settings of this engine and ``others``, by settings digest."""
        mine = _extra(self._mine, SETTINGS)
        wanted = {_extra(other, SETTINGS) for other in others} - {mine}
        if not wanted:
            return {}
        records = self._records(
            SETTINGS_RECORDS, dict[str, str], lambda name: name.removesuffix(SHOWN) in wanted
        )
        theirs = {
            name.removesuffix(SHOWN): settings if name.endswith(SHOWN) else shown(settings)
            for name, settings in records.items()
        }
        return {**theirs, mine: self._settings}

    def _records(self, prefix: str, kind: type[T], wanted: Callable[[str], bool]) -> dict[str, T]:
        prefix = COPIES + prefix if self._scale > 1 else prefix
        pages = self._client.scan_keys(prefix, page=RECORDS_MAX, timeout=TIMEOUT_S)
        keys = {
            digest: key
            for key, size in itertools.islice(pages, RECORDS_MAX)
            if size <= RECORD_BYTES_MAX
            and wanted(digest := key.decode(errors="replace").removeprefix(prefix))
        }
        values = self._client.batch_get(list(keys.values()), timeout=TIMEOUT_S)
        records = {}
        for digest, value in zip(keys, values, strict=True):
            # The record is gone, or of a version with other fields.
            with suppress(msgspec.DecodeError):
                records[digest] = msgspec.json.decode(value or b"", type=kind)
        return records

    def close(self, timeout_s: float) -> bool:
        """Stops the thread, and returns True if it exited in time.

        The fingerprint record is not deleted, because the engine's blocks also stay in the cluster.
        """
        self._closed = True
        self._due.set()
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self._thread is None or not self._thread.is_alive()


def check_same(mine: Fingerprint, other: Fingerprint | None) -> None:
    """Raises ConfigError if two fingerprints with one digest differ."""
    if other is not None and mine.differences(other):
        raise ConfigError(
            f"the digest {mine.digest()} is already used by an engine that differs in "
            f"{'; '.join(mine.differences(other))}: set another namespace"
        )


def others_of_model(
    mine: Fingerprint,
    records: Mapping[str, Fingerprint],
    settings: Mapping[str, Mapping[str, str]] | None = None,
) -> list[str]:
    """Returns a log line for each engine with the same weights but a different fingerprint.

    Each line lists the differences. ``settings`` maps settings digests to redacted settings, so
    that the line can name the individual settings that differ.
    """
    lines = []
    for digest, other in sorted(_with_same_weights(mine, records).items()):
        fields, named = _differences(mine, other, settings or {})
        more = ["and more"] if len(found := fields + named) > DIFFERENCES_SHOWN_MAX else []
        text = "; ".join([*found[:DIFFERENCES_SHOWN_MAX], *more])
        line = f"blocks of {digest} are not shared: {text}" + (f". {ADVICE}" if named else "")
        lines.append(line if line.isprintable() else ascii(line))
    return lines


def unshared(
    mine: Fingerprint, records: Mapping[str, Fingerprint], settings: Mapping[str, Mapping[str, str]]
) -> dict[str, str]:
    """Works like ``others_of_model``, but briefly, and only within this engine's namespace."""
    found: dict[str, str] = {}
    for digest, other in _with_same_weights(mine, records).items():
        if _extra(other, NAMESPACE) == _extra(mine, NAMESPACE) and len(found) < UNSHARED_MAX:
            fields, named = _differences(mine, other, settings)
            # The memory's layout in ``extra`` mostly follows from another difference.
            causes = [line for line in fields if not line.startswith("extra:")] + named
            found[digest] = shorten(printable("; ".join(causes or fields)), 256, placeholder=" ...")
    return found


def _differences(
    mine: Fingerprint, other: Fingerprint, settings: Mapping[str, Mapping[str, str]]
) -> tuple[list[str], list[str]]:
    """Returns a line for each field that differs, and one for each setting."""
    ours, theirs = (settings.get(_extra(each, SETTINGS)) for each in (mine, other))
    if named := differences(ours, theirs) if ours and theirs else []:
        mine, other = _without_settings(mine), _without_settings(other)
    return mine.differences(other), named


def with_other_weights(mine: Fingerprint, records: Mapping[str, Fingerprint]) -> list[str]:
    """Returns the digests of some fingerprints that differ from this one only in the weights."""

    def rest(fingerprint: Fingerprint) -> Fingerprint:
        extra = tuple(sorted(pair for pair in fingerprint.extra if pair[0] != WEIGHTS))
        return msgspec.structs.replace(fingerprint, extra=extra)

    alike = {digest for digest, other in records.items() if rest(other) == rest(mine)}
    return sorted(alike - {mine.digest()})[:DIFFERENCES_SHOWN_MAX]


def _with_same_weights(
    mine: Fingerprint, records: Mapping[str, Fingerprint]
) -> dict[str, Fingerprint]:
    return {
        digest: other
        for digest, other in records.items()
        if digest != mine.digest()
        and (other.model, _extra(other, WEIGHTS)) == (mine.model, _extra(mine, WEIGHTS))
    }


def _extra(fingerprint: Fingerprint, name: str) -> str:
    return dict(fingerprint.extra).get(name, "")


def _without_settings(fingerprint: Fingerprint) -> Fingerprint:
    extra = tuple(pair for pair in fingerprint.extra if pair[0] != SETTINGS)
    return msgspec.structs.replace(fingerprint, extra=extra)
