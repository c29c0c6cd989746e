"""Records of the engines' fingerprints in the cluster.

The fingerprint is in every key, so blocks of another model, type or layout are never found. That
alone would be silent: no hits, and nobody knows why. So each engine leaves a record of its
fingerprint, and says in its log in what those of the same model differ.
"""

from __future__ import annotations

import itertools
import random
import threading
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from p2pkv.adapters import logs
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.notices import REMIND_NS, Notices
from p2pkv.client import Client
from p2pkv.errors import ConfigError, P2PKVError

log = logs.logger(__name__)

RECORDS = "kv-engines/"
"""Before the digests, in the keys of records."""
RECORDS_MAX = 256
"""So many are compared."""
RECORD_BYTES_MAX = 1 << 20
TIMEOUT_S = 2.0
RENEW_S = 30.0
"""At most so long a record is missing that was deleted, or lost with its node."""


class Announcer:
    """Keeps one engine's record in the cluster, by a thread that starts with ``announce``."""

    _mine: Fingerprint

    def __init__(self, client: Client) -> None:
        self._client = client
        self._notices = Notices(log, REMIND_NS)
        self._compared = False
        self._due = threading.Event()
        self._thread: threading.Thread | None = None
        self._closed = False

    def announce(self, mine: Fingerprint) -> None:
        """See ``Cache.announce``."""
        log.info("fingerprint %s: %s", mine.digest(), mine)
        self._mine, self._compared = mine, False
        self._renew()
        if self._thread is None:
            self._thread = threading.Thread(target=self._keep, name="p2pkv-record", daemon=True)
            self._thread.start()

    def renew_soon(self) -> None:
        """The record may have been lost."""
        self._due.set()

    def _keep(self) -> None:
        while True:
            self._due.wait(RENEW_S * random.uniform(0.5, 1.0))
            self._due.clear()
            if self._closed:
                return
            try:
                self._renew()
            except ConfigError as e:
                log.error("%s", e)

    def _renew(self) -> None:
        """Writes before it reads: of two engines that start together, one sees the other.

        Reading asks every node, so it is done only after a change. Raises ConfigError.
        """
        mine = self._mine
        try:
            if not self._write(mine) and self._compared:
                return
            records = self._read()
        except P2PKVError as e:
            self._compared = False
            self._notices.tell("fingerprints cannot be compared for now", type(e).__name__, str(e))
            return
        self._compared = True
        check_same(mine, records.get(mine.digest()))
        log.info("fingerprint %s is on record, one of %d", mine.digest(), len(records))
        for line in others_of_model(mine, records):
            log.warning("%s", line)

    def _write(self, mine: Fingerprint) -> bool:
        """Whether it was missing. With a soft pin it outlives the blocks, and needs no quota."""
        key, value = RECORDS + mine.digest(), msgspec.json.encode(mine)
        return self._client.put(key, value, if_absent=True, soft_pin=True, timeout=TIMEOUT_S) > 0

    def _read(self) -> dict[str, Fingerprint]:
        pages = self._client.scan_keys(RECORDS, page=RECORDS_MAX, timeout=TIMEOUT_S)
        found = itertools.islice(pages, RECORDS_MAX)
        keys = [key for key, size in found if size <= RECORD_BYTES_MAX]
        records = {}
        for key, value in zip(keys, self._client.batch_get(keys, timeout=TIMEOUT_S), strict=True):
            digest = key.decode(errors="replace").removeprefix(RECORDS)
            with suppress(msgspec.DecodeError):  # gone, or of a version that has other fields
                records[digest] = msgspec.json.decode(value or b"", type=Fingerprint)
        return records

    def close(self, timeout_s: float) -> bool:
        """The record stays, as the blocks do. Whether the thread ended in time."""
        self._closed = True
        self._due.set()
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self._thread is None or not self._thread.is_alive()


def check_same(mine: Fingerprint, other: Fingerprint | None) -> None:
    """Two fingerprints with one digest are the same one. Raises ConfigError."""
    if other is not None and mine.differences(other):
        raise ConfigError(
            f"the digest {mine.digest()} is taken by an engine that differs in "
            f"{'; '.join(mine.differences(other))}: set another namespace"
        )


def others_of_model(mine: Fingerprint, records: Mapping[str, Fingerprint]) -> list[str]:
    """For the log: why blocks of engines with the same model are not found."""
    return [
        f"blocks of {digest} are not shared: {'; '.join(mine.differences(other))}"
        for digest, other in sorted(records.items())
        if other.model == mine.model and digest != mine.digest()
    ]
