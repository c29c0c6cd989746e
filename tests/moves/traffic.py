"""Puts, changes and deletes values in the cluster and the model, before and during an event."""

import functools
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count, islice
from threading import Event

from moves.deployment import PATIENCE_S
from moves.model import CLIENT_PIN
from moves.workload import LONG_TTL_S, SMALL_BYTES
from p2pkv import ring
from p2pkv.errors import BatchError, Indeterminate, Miss, OutOfMemory, QuotaExceeded

PAUSE_S, CALLS_PER_STEP = 0.02, 150
"""The pause between two calls grows in steps, so that a slow event does not get many more calls."""
PASSIVE_DELETES = 0.1
"""Traffic that cannot put makes only this share of its deletes, so that enough values remain."""
EXPIRES = "extend", "shorten", "persist"
SHORT_S = 8
CHANGES = 24
FLOOD_STEP, GAPS = 100, (0, 0.15, 0.25)
HOT_VALUES, OVERLOAD_ROUNDS, OVERLOAD_PAUSE_S = 24, 40, 0.2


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
        """The values that a read got wrong, and the misses and rejections since the last check."""

    def take_failures(self):
        failures, self.wrong, self.failed = (self.wrong, self.failed), [], []
        return failures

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
        """Puts the values, no faster than the disks write them and the backups commit them."""
        placement, unwritten = self._deployment.placement, Counter()
        part = min([1, *(share.memory_max for share in self._settings.tenant_shares.values())]) / 6
        limits = {node.name: part * node.memory for node in nodes if node.disk > node.memory}
        limits = {} if self._settings.is_budget_spent else limits
        # A backup holds each bucket's last put as an allocation, until a beacon brings its commit.
        held_max = {node.name: part * node.memory for node in nodes if self._settings.is_full}
        values, skipped, held = list(map(self._named, values)), [], defaultdict(Counter)
        for value in sorted(values, key=lambda value: value.size <= 64 * SMALL_BYTES):
            unwritten.update(dict.fromkeys(placement[value.bucket], value.extent))
            for name in placement[value.bucket][1:]:
                held[name][value.bucket] = value.extent
            is_behind = any(held[name].total() > most for name, most in held_max.items())
            if is_behind or any(unwritten[name] > limit for name, limit in limits.items()):
                self._deployment.wait_for_writes()
                unwritten.clear()
                held.clear()
            # A backup whose memory is busy with disk writes may skip a copy, and the put says so.
            try:
                skipped += [value] * (self._put(value) < len(placement[value.bucket]))
            except QuotaExceeded:
                # Load balancing may have brought other pins to the node.
                if not (value.is_hard and self._settings.is_full):
                    raise
        for value in values:  # The model's order decides which values are deleted first.
            if stored := self._model.values.pop(value.key, None):
                self._model.values[value.key] = stored
        assert limits or not skipped, f"{len(skipped)} puts got too few copies"
        self.delete(skipped)
        self._deployment.wait_for_writes()

    def flood(self, values, nodes, chance):
        """Like ``fill``, but deletes some of the values meanwhile, which leaves gaps on disks."""
        deleted = chance.choice(GAPS)
        while some := list(islice(values, FLOOD_STEP)):
            first = len(self._model.puts)
            self.fill(some, nodes)
            self.delete([v for v in self._model.puts[first:] if chance.random() < deleted])
            self._deployment.watch()

    def change(self, chance, on_disk, writable, spared):
        """Makes each kind of call that changes a value, half of them for values ``on_disk``.

        ``expire`` writes a value whose block is gone, so it skips large ones in the memory of the
        nodes ``spared``. Returns the keys on disk of which only the TTL has changed.
        """
        self._writable, now, retimed = writable, time.monotonic(), []
        values = [v for v in self._model.values.values() if not v.may_have_expired(now + SHORT_S)]
        for is_on_disk in (True, False):
            group = [value for value in values if (value.key in on_disk) == is_on_disk]
            for value in chance.sample(group, min(CHANGES, len(group) // 4)):
                action = chance.choice(("put", "remove", "pin", "pin", "unpin", *EXPIRES))
                if action in ("put", "pin", "unpin"):
                    # These need memory, for a value from disk or for a second version.
                    if value.extent > min(self._writable, 16 * SMALL_BYTES):
                        continue
                    self._writable -= value.extent
                may_write = action in EXPIRES and not is_on_disk and value.size > SMALL_BYTES
                if may_write and spared.intersection(self._deployment.placement[value.bucket]):
                    continue
                self._call(action, value, chance)
                retimed += [value.key] * (is_on_disk and action in EXPIRES)
        return retimed

    def overload(self, name):
        """Reads one node's newest values, until buckets move for that or a while has passed."""
        deployment, placement = self._deployment, self._deployment.placement
        values = [v for v in self._model.values.values() if placement[v.bucket][0] == name]
        # Hot copies would spread the reads of the others.
        values = [v for v in values if not (v.write_once or v.ttl_s)]
        values = sorted(values, key=lambda value: value.serial)[-HOT_VALUES:]
        for value in values:
            self._model.use(value)
        for _ in range(OVERLOAD_ROUNDS):
            for value in values * 4:
                data = self._clients[value.tenant].get(value.key)
                self.wrong += [value] * (data is not None and not value.matches(data))
            if deployment.has_moved():
                return
            time.sleep(OVERLOAD_PAUSE_S)

    @contextmanager
    def running(self, purpose, writable, new=()):
        """Meanwhile, a thread puts the ``new`` values, and reads and changes small ones.

        No bucket grows by the changes. After it has put or read ``writable`` bytes for them, it
        only deletes, changes TTLs, and asks whether keys exist.
        """
        self._writable, stop = writable, Event()
        with ThreadPoolExecutor(1) as pool:
            chance = self._settings.random(f"traffic/{purpose}")
            thread = pool.submit(self._run, chance, iter(new), stop)
            try:
                yield
            finally:
                stop.set()
            thread.result()

    def _run(self, chance, new, stop):
        keys = [
            value.key
            for value in self._model.values.values()
            if value.size <= SMALL_BYTES and (value.ttl_s or LONG_TTL_S) >= LONG_TTL_S
        ]
        for calls in count():
            if stop.wait(PAUSE_S * (1 + calls // CALLS_PER_STEP) ** 2):
                return
            if calls % 2 and (value := next(new, None)):
                self._replace(None, self._named(value))
            elif keys:
                value = self._model.values[keys.pop(chance.randrange(len(keys)))]
                if key := self._call(self._action(value, chance), value, chance):
                    keys.append(key)

    def _action(self, value, chance):
        action = chance.choice(["read", "put", "delete"] * 2 + ["extend", "shorten", "repin"])
        self._writable -= value.extent
        if self._writable >= 0:
            return "exists" if action == "read" and not value.is_read else action
        if action == "delete" and chance.random() < PASSIVE_DELETES:
            return "remove"
        return action if action in EXPIRES else "exists"

    def _call(self, action, value, chance):
        """Returns the key that now stands for the value, unless that is gone or about to expire."""
        client = self._clients[value.tenant]
        if action in ("put", "delete", "remove"):
            if action != "put" or value.write_once:
                _repeated(client.delete, value.key)
                self._model.delete(value)
                value = None if action == "remove" else self._named(value)
            return value and self._replace(value, value.next_version)
        if action == "exists":
            is_found = client.exists(value.key)
        elif action == "read":
            self._model.use(value)
            is_found = (data := client.get(value.key)) is not None
            self.wrong += [value] * (is_found and not value.matches(data))
        elif action in EXPIRES:
            is_found = self._expire(value, _ttl_for(action, chance))
        else:
            is_found = self._repin(value, action)
        if not is_found:
            self.failed.append((f"{action} missed", value))
        return value.key if is_found and action != "shorten" else None

    def _replace(self, old, value):
        try:
            self._put(value)
        except (OutOfMemory, QuotaExceeded) as error:
            # A node may hold more hard pins than its quota after a move, and then takes no new one.
            if not (isinstance(error, QuotaExceeded) and value.is_hard):
                self.failed.append((f"{type(error).__name__} rejected", old or value))
            _repeated(self._clients[value.tenant].delete, value.key)
            self._model.delete(value)
            return None
        return value.key

    def _expire(self, value, ttl_s):
        began = time.monotonic()
        try:
            _repeated(self._clients[value.tenant].expire, value.key, ttl_s)
        except Miss:
            return False
        self._model.use(value._replace(ttl_s=ttl_s, put_between=(began, time.monotonic())))
        return True

    def _repin(self, value, action):
        """Pins or unpins a value. ``repin`` does both, but adds no pinned bytes."""
        client, wants_pin = self._clients[value.tenant], action == "pin"
        wants_pin |= action == "repin" and value.is_hard
        if value.pin or not wants_pin:
            if not _repeated(client.unpin, [value.key])[0]:
                return False
            self._model.use(value := value._replace(pin=""))
        if wants_pin:
            self._model.use(value)
            try:
                if not _repeated(client.pin, [value.key], ttl=LONG_TTL_S)[0]:
                    return False
            except BatchError as error:
                if not isinstance(error.results[0], QuotaExceeded):
                    raise
            else:
                self._model.use(value._replace(pin=CLIENT_PIN))
        return True

    def release_pins(self, buckets):
        """Ends the pins from ``pin`` in these buckets."""
        for value in list(self._model.values.values()):
            if value.pin == CLIENT_PIN and value.bucket in buckets:
                self._repin(value, "unpin")


def _ttl_for(action, chance):
    if action == "shorten":
        return chance.uniform(2, SHORT_S)
    return None if action == "persist" else LONG_TTL_S * chance.uniform(3, 4)


def _repeated(write, *arguments, **options):
    """Repeats a write until its outcome is known, which it may not be if its node has stopped."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return write(*arguments, **options)
        except (Indeterminate, BatchError) as error:
            cause = error.results[0] if isinstance(error, BatchError) else error
            if not isinstance(cause, Indeterminate) or time.monotonic() > deadline:
                raise
            time.sleep(PAUSE_S)
