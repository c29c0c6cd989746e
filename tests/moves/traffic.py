"""Puts and deletes values in both the cluster and the model, before an event and during it."""

import functools
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from threading import Event

from moves.deployment import PATIENCE_S
from moves.workload import LONG_TTL_S, SMALL_BYTES
from p2pkv import ring
from p2pkv.errors import Indeterminate, OutOfMemory, QuotaExceeded

PAUSE_S, CALLS_PER_STEP = 0.02, 150
"""The pause between two calls grows in steps, so that a slow event does not get many more calls."""
PASSIVE_DELETES = 0.1
"""Traffic that cannot put makes only this share of its deletes, so that enough values remain."""


def _search(pattern, bucket, buckets, prefix=b""):
    texts = (pattern % number for number in count())
    return next(text for text in texts if ring.bucket_of(prefix + text, buckets) == bucket)


@functools.cache
def _tag(style, bucket, buckets):
    return _search(b"{%d@host}" if style == "block" else b"{%d}", bucket, buckets)


def _options(value):
    pin = {value.pin: True} if value.pin else {}
    return {"write_once": value.write_once, "ttl": value.ttl_s, **pin}


class Traffic:
    def __init__(self, deployment, model):
        self._deployment, self._clients, self._model = deployment, deployment.clients, model
        self._settings, self._serials = deployment.settings, count()
        self._writable = 0
        self.wrong, self.failed = [], []
        """The values that a read got wrong, and the misses and rejections of the last event."""

    def _named(self, value):
        """Returns the value with a new key, which belongs to its bucket."""
        name, buckets = b"%d" % next(self._serials), self._settings.buckets
        if value.style != "hashed":
            return value._replace(key=_tag(value.style, value.bucket, buckets) + name)
        prefix = self._clients[value.tenant].tenant_prefix
        return value._replace(key=_search(name + b"-%d", value.bucket, buckets, prefix))

    def _put(self, value):
        began = time.monotonic()
        put = self._clients[value.tenant].put
        copies = _repeated(put, value.key, value.content, **_options(value))
        self._model.put(value._replace(put_between=(began, time.monotonic())))
        return copies

    def delete(self, values):
        by_tenant = defaultdict(list)
        for value in values:
            by_tenant[value.tenant].append(value.key)
            self._model.delete(value)
        for tenant, keys in by_tenant.items():
            self._clients[tenant].batch_delete(keys)

    def fill(self, values, nodes):
        """Puts the values, no faster than the disks write them."""
        placement, unwritten = self._deployment.placement, Counter()
        limits = {node.name: node.memory // 6 for node in nodes if node.disk > node.memory}
        limits = {} if self._settings.is_budget_spent else limits
        values, skipped = list(map(self._named, values)), []
        for value in sorted(values, key=lambda value: value.size <= 64 * SMALL_BYTES):
            unwritten.update(dict.fromkeys(placement[value.bucket], value.extent))
            if any(unwritten[name] > limit for name, limit in limits.items()):
                self._deployment.wait_for_writes()
                unwritten.clear()
            # A backup whose memory is busy with disk writes may skip a copy, and the put says so.
            if self._put(value) < len(placement[value.bucket]):
                skipped.append(value)
        for value in values:  # The model's order decides which values are deleted first.
            self._model.put(self._model.values.pop(value.key))
        assert limits or not skipped, f"{len(skipped)} puts got too few copies"
        self.delete(skipped)
        self._deployment.wait_for_writes()

    @contextmanager
    def running(self, number, writable):
        """Meanwhile, a thread reads, overwrites and replaces values. No bucket grows by that.

        After it has put or read ``writable`` bytes, it only deletes, and asks whether keys exist.
        """
        self.wrong, self.failed, self._writable, stop = [], [], writable, Event()
        with ThreadPoolExecutor(1) as pool:
            thread = pool.submit(self._run, self._settings.random(f"traffic/{number}"), stop)
            try:
                yield
            finally:
                stop.set()
            thread.result()

    def _run(self, chance, stop):
        keys = [
            value.key
            for value in self._model.values.values()
            if value.size <= SMALL_BYTES and (value.ttl_s or LONG_TTL_S) >= LONG_TTL_S
        ]
        for calls in count():
            if not keys or stop.wait(PAUSE_S * (1 + calls // CALLS_PER_STEP) ** 2):
                return
            value = self._model.values[keys.pop(chance.randrange(len(keys)))]
            if key := self._call(value, chance):
                keys.append(key)

    def _call(self, value, chance):
        """Returns the key that now stands for the value, if any."""
        client, action = self._clients[value.tenant], chance.choice(["read", "put", "delete"])
        self._writable -= value.extent
        is_passive = self._writable < 0
        if is_passive and (action != "delete" or chance.random() > PASSIVE_DELETES):
            action = "read"
        if action == "read":
            if is_passive or not value.is_read:
                is_found = client.exists(value.key)
            elif (is_found := (data := client.get(value.key)) is not None) and not value.matches(
                data
            ):
                self.wrong.append(value)
            if not is_found:
                self.failed.append(("a read missed", value))
            return value.key if is_found else None
        if action == "delete" or value.write_once:
            _repeated(client.delete, value.key)
            self._model.delete(value)
            if is_passive:
                return None
            value = self._named(value)
        try:
            self._put(value.next_version)
        except (OutOfMemory, QuotaExceeded) as error:
            # A node may hold more hard pins than its quota after a move, and then takes no new one.
            if not (isinstance(error, QuotaExceeded) and value.pin == "hard_pin"):
                self.failed.append((f"{type(error).__name__} rejected", value))
            _repeated(client.delete, value.key)
            self._model.delete(value)
            return None
        return value.key


def _repeated(write, *arguments, **options):
    """Repeats a write until its outcome is known, which it may not be if its node has stopped."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return write(*arguments, **options)
        except Indeterminate:
            if time.monotonic() > deadline:
                raise
            time.sleep(PAUSE_S)
