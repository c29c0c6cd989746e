"""Records of the engines' fingerprints in the cluster.

The fingerprint is in every key, so blocks of another model, type or layout are never found. That
alone would be silent: no hits, and nobody knows why. So each engine leaves a record of its
fingerprint, and says in its log in what those of the same model differ.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from random import SystemRandom
from typing import TypeVar

import msgspec

from p2pkv.adapters import logs
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.notices import REMIND_NS, Notices
from p2pkv.adapters.settings import differences
from p2pkv.client import Client
from p2pkv.errors import ConfigError, P2PKVError

log = logs.logger(__name__)

T = TypeVar("T")

RECORDS = "kv-engines/"
"""The prefix of the keys that hold fingerprints. The digest follows it."""
SETTINGS_RECORDS = "kv-settings/"
"""The prefix of the keys that spell settings out. Their digest follows it."""
WEIGHTS, SETTINGS = "weights", "settings"
"""The names of these two digests in a fingerprint's ``extra``."""
UPDATE_TTL_S = 600.0
"""The record of updated weights ends after this time unless its engine still has them. A trainer
makes a new fingerprint in each step."""
DIFFERENCES_SHOWN_MAX = 8
RECORDS_MAX = 256
"""An engine compares its fingerprint with at most this many others."""
RECORD_BYTES_MAX = 1 << 20
TIMEOUT_S = 2.0
RENEW_S = 30.0
"""A record that was deleted, or lost with its node, is written again within this time."""


class Announcer:
    """Keeps one engine's record in the cluster, by a thread that starts with ``announce``."""

    _mine: Fingerprint

    def __init__(self, client: Client) -> None:
        self._client = client
        self._notices = Notices(log, REMIND_NS)
        self._settings: Mapping[str, str] = {}
        self._updated = False
        self._compared = False
        self._due = threading.Event()
        self._thread: threading.Thread | None = None
        self._closed = False

    def announce(self, mine: Fingerprint, settings: Mapping[str, str]) -> None:
        """See ``Cache.announce``."""
        log.info("fingerprint %s: %s", mine.digest(), mine)
        self._mine, self._settings, self._compared = mine, settings, False
        self._renew()
        if self._thread is None:
            self._thread = threading.Thread(target=self._keep, name="p2pkv-record", daemon=True)
            self._thread.start()

    def announce_update(self, mine: Fingerprint) -> None:
        """See ``Cache.announce_update``."""
        log.info("the weights have changed: the fingerprint is now %s", mine.digest())
        self._updated = True
        self._mine = mine
        self.renew_soon()

    def renew_soon(self) -> None:
        """Has the record written again soon, since it may have been lost."""
        self._due.set()

    def _keep(self) -> None:
        while True:
            self._due.wait(RENEW_S * SystemRandom().uniform(0.5, 1.0))
            self._due.clear()
            if self._closed:
                return
            try:
                self._renew()
            except ConfigError as e:
                log.error("%s", e)

    def _renew(self) -> None:
        """Writes this engine's record, and then compares it with the others. Raises ConfigError.

        Since it writes first, of two engines that start together one sees the other. Reading asks
        every node, so it is done only after a change.
        """
        mine = self._mine
        try:
            if (not self._write(mine) and self._compared) or self._updated:
                return
            records = self._read()
            settings = self._read_settings(_with_same_weights(mine, records).values())
        except P2PKVError as e:
            self._compared = False
            self._notices.tell("fingerprints cannot be compared for now", type(e).__name__, str(e))
            return
        self._compared = True
        check_same(mine, records.get(mine.digest()))
        log.info("fingerprint %s is on record, one of %d", mine.digest(), len(records))
        for line in others_of_model(mine, records, settings):
            log.warning("%s", line)

    def _write(self, mine: Fingerprint) -> bool:
        """Writes the record, and returns True if it was missing.

        With a soft pin the record outlives the blocks, and needs no quota.
        """
        put = partial(self._client.put, if_absent=True, soft_pin=True, timeout=TIMEOUT_S)
        if self._settings:
            put(SETTINGS_RECORDS + _extra(mine, SETTINGS), msgspec.json.encode(self._settings))
        ttl = UPDATE_TTL_S if self._updated else None
        return put(RECORDS + mine.digest(), msgspec.json.encode(mine), ttl=ttl) > 0

    def _read(self) -> dict[str, Fingerprint]:
        return self._records(RECORDS, Fingerprint, lambda digest: True)

    def _read_settings(self, others: Iterable[Fingerprint]) -> dict[str, Mapping[str, str]]:
        """Returns this engine's settings and those of the others, by their digests."""
        mine = _extra(self._mine, SETTINGS)
        wanted = {_extra(other, SETTINGS) for other in others} - {mine}
        if not wanted:
            return {}
        theirs = self._records(SETTINGS_RECORDS, dict[str, str], wanted.__contains__)
        return {**theirs, mine: self._settings}

    def _records(self, prefix: str, kind: type[T], wanted: Callable[[str], bool]) -> dict[str, T]:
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
        """Stops the thread, and returns True if it ended in time.

        The record stays, as the blocks do.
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
            f"the digest {mine.digest()} is taken by an engine that differs in "
            f"{'; '.join(mine.differences(other))}: set another namespace"
        )


def others_of_model(
    mine: Fingerprint,
    records: Mapping[str, Fingerprint],
    settings: Mapping[str, Mapping[str, str]] | None = None,
) -> list[str]:
    """Returns lines for the log that say why blocks of engines with the same weights are not found.

    ``settings``: those that are known, by their digests.
    """
    known, lines = settings or {}, []
    for digest, other in sorted(_with_same_weights(mine, records).items()):
        ours, theirs = (known.get(_extra(each, SETTINGS)) for each in (mine, other))
        found = mine.differences(other)
        if ours and theirs:
            found = _without_settings(mine).differences(_without_settings(other))
            found += differences(ours, theirs)
        more = ["and more"] if len(found) > DIFFERENCES_SHOWN_MAX else []
        text = "; ".join([*found[:DIFFERENCES_SHOWN_MAX], *more])
        line = f"blocks of {digest} are not shared: {text}"
        lines.append(line if line.isprintable() else ascii(line))
    return lines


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
