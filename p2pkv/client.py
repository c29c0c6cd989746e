"""The blocking client: one instance for all threads of a process.

A put or get begins as one native call (``drivers/direct.py``). What that leaves, and every other
call, is an operation (``operations/calls.py``). Both run in the calling thread, with sockets of its
own meanwhile. The ring is kept current by the nodes' answers. The only background thread gives back
what an idle client no longer needs (``drivers/upkeep.py``).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from numbers import Real
from random import Random
from types import TracebackType
from typing import Any, Self, TypeVar, overload
from weakref import finalize

from p2pkv import clock
from p2pkv.config import ClientConfig, EtcdConfig, default, load, parse_size
from p2pkv.drivers.blocking_driver import SocketDriver, SyncDriver
from p2pkv.drivers.direct import EXISTS, GET, MATCH, Direct
from p2pkv.drivers.parallel_reads import Lanes
from p2pkv.errors import ConfigError, Conflict, Miss
from p2pkv.host.finalizers import aside, watch
from p2pkv.operations.arguments import get_hints, lookup_hints, pairs_of, whole_number
from p2pkv.operations.batches import matched
from p2pkv.operations.calls import Key, Operations, ScanCursor, encode_prefix
from p2pkv.operations.near_cache import NearCache
from p2pkv.operations.prefixes import Prefix
from p2pkv.operations.removals import RemovalCursor, RemovedKeys, follow
from p2pkv.operations.routing import Location, Router
from p2pkv.placement.discovery import require_address
from p2pkv.protocol import wire
from p2pkv.protocol.buffers import copy
from p2pkv.protocol.requests import Begun, Operation
from p2pkv.tensors.calls import TensorCalls

log = logging.getLogger("p2pkv.config")

T = TypeVar("T")


class _LeftOutText(str):
    """A default that can be told from the same text, given."""


class _LeftOutNumber(float):
    """A default that can be told from the same number, given."""


def _left_out(field: str) -> Any:
    """The default of an argument that stands for a field of ClientConfig: if the caller leaves it
    out, the environment and the file are asked."""
    value = default(ClientConfig, field)
    return _LeftOutText(value) if isinstance(value, str) else _LeftOutNumber(value)


CLUSTER: str = _left_out("cluster")
TIMEOUT_S: float = _left_out("timeout_s")
PATH: str = _left_out("path")
CHECKSUMS: str = _left_out("checksums")
USUAL_ENDPOINTS = default(EtcdConfig, "endpoints")
PIN_TTL_S = 60.0


def client_config(
    etcd_endpoints: Sequence[str] | str | None,
    seeds: Sequence[str] | str | None,
    etcd: EtcdConfig | None,
    timeout: float,
    **more: Any,
) -> ClientConfig:
    """A ClientConfig from what Client and AsyncClient are given. Raises ConfigError."""
    left_out = (_LeftOutText, _LeftOutNumber)
    given = {name: value for name, value in more.items() if not isinstance(value, left_out)}
    if not isinstance(timeout, left_out) and given.setdefault("timeout_s", timeout) is not timeout:
        raise ConfigError("timeout and timeout_s are the same: give one of them", "timeout_s")
    given |= {"etcd": etcd, "seeds": _addresses(seeds)}
    if getattr(etcd, "endpoints", USUAL_ENDPOINTS) is USUAL_ENDPOINTS:
        given["etcd.endpoints"] = _addresses(etcd_endpoints)
    elif etcd_endpoints is not None:
        log.warning("etcd_endpoints is not looked at, since etcd= has endpoints of its own")
    config = load(ClientConfig, given)
    require_address(config)
    return config


def _addresses(given: Any) -> Any:
    return list(given) if isinstance(given, Iterable) and not isinstance(given, str) else given


def _router(config: ClientConfig, near_cache_bytes: Any) -> Router:
    if isinstance(near_cache_bytes, str):
        near_cache_bytes = parse_size(near_cache_bytes, "near_cache_bytes")
    elif not (near_cache_bytes is None or isinstance(near_cache_bytes, Real)):
        raise ConfigError(
            f"near_cache_bytes = {near_cache_bytes!r}: must be a number of bytes, such as 64MiB",
            "near_cache_bytes",
        )
    age_ns = clock.seconds(config.near_cache_s)
    return Router(NearCache(near_cache_bytes, age_ns) if near_cache_bytes else None)


class BaseClient:
    """What both clients do without waiting."""

    _driver: Any
    _direct: Direct
    _dropped: finalize[..., Any] | None = None

    def __init__(
        self,
        etcd_endpoints: Sequence[str] | str | None = None,
        seeds: Sequence[str] | str | None = None,
        *,
        cluster: str = CLUSTER,
        timeout: float = TIMEOUT_S,
        etcd: EtcdConfig | None = None,
        path: str = PATH,
        near_cache_bytes: int = 0,
        checksums: str = CHECKSUMS,
        **fields: Any,
    ) -> None:
        config = client_config(
            etcd_endpoints, seeds, etcd, timeout,
            cluster=cluster, path=path, checksums=checksums, **fields,
        )  # fmt: skip
        self._setup(config, _router(config, near_cache_bytes))
        self._connect()

    @classmethod
    def from_config(cls, config: ClientConfig, *, near_cache_bytes: int = 0) -> Self:
        """A client with all that a ClientConfig holds, e.g. limits other than the defaults."""
        client = cls.__new__(cls)
        client._setup(config, _router(config, near_cache_bytes))
        client._connect()
        return client

    @classmethod
    def _hosted(cls, config: ClientConfig, router: Router, driver: Any) -> Self:
        """One that uses the sockets of a node in this process."""
        client = cls.__new__(cls)
        client._setup(config, router)
        client._driver, client._direct = driver, Direct.none(config, router)
        return client

    def _setup(self, config: ClientConfig, router: Router) -> None:
        self._config = config
        self._ops = Operations(config, clock.monotonic, Random(), copy, router)

    def _connect(self) -> None:
        """Be a client with sockets of its own."""
        raise NotImplementedError

    def locate(self, keys: Iterable[Key]) -> list[Location | None]:
        """Which node owns each key, as far as this client knows: nobody is asked.

        None where that is not known: before the first call, or for a bucket without an owner.
        """
        return self._ops.locate(keys)

    def register_buffer(self, memory: Any, length: int | None = None) -> int:
        """Let ``(address, length)`` pairs within this memory stand for buffers in all calls.

        ``memory``: a contiguous buffer, which is kept until it is unregistered; or the address of
        ``length`` bytes, which must stay there until then. Read-only memory can only be put from.
        Returns the address. Pairs that lie in no registered memory are refused (InvalidArgument).
        """
        return self._ops.memory.register(memory, length)

    def unregister_buffer(self, memory: Any) -> None:
        """Let go of registered memory, given as before or by its address.

        No call may be using it. Raises InvalidArgument if it is not registered.
        """
        self._ops.memory.unregister(memory)

    def __reduce__(self) -> Any:
        kind = type(self).__name__
        raise TypeError(f"{kind} holds sockets and cannot be pickled; make one in each process")


class Client(BaseClient, TensorCalls):
    """A p2pkv cluster, from a blocking program. Thread-safe.

    Without arguments it is the cluster that environment and file name (see ``p2pkv.config``), or
    that ``p2pkv up`` runs here. Else give ``etcd_endpoints`` (or ``etcd=EtcdConfig(...)`` for TLS
    and passwords), or ``seeds``: the control endpoints of some nodes. Every other field of
    ``ClientConfig`` is an argument, too; ``timeout`` stands for ``timeout_s``.

    A first call that finds no cluster says why within two seconds: by Unreachable; or, where a
    timeout was chosen or the cluster seems to be starting, in the log, and waits on.

    Keys are str (UTF-8) or bytes, 1 to 1,024 bytes; values are any contiguous buffer of 0 bytes to
    ``limits.value_bytes_max``. Wherever a buffer is taken, so is an ``(address, length)``
    in memory that was given to ``register_buffer``. Every call takes ``timeout`` in seconds
    (default: the client's).

    Raises, besides what each call names: InvalidArgument and TooLarge before anything is sent;
    Unreachable, DeadlineExceeded, Stalled at the deadline; Indeterminate for a write that may have
    been done; ForkedClient in a forked process. Batch calls raise BatchError, whose ``results``
    hold each key's outcome.

    ``path``: how bytes travel; ``checksums``: when values are compared with their checksums (see
    ``ClientConfig``), which raises CorruptValue. ``near_cache_bytes`` keeps in this process what
    ``get``, ``batch_get`` and reads of ranges fetch of ``write_once`` values, which are then up to
    ``near_cache_s`` behind another client's delete.
    """

    _driver: SyncDriver
    _lanes: Lanes | None = None

    def _connect(self) -> None:
        driver = self._driver = SocketDriver(self._config, self._ops.router)
        self._direct = driver.direct
        self._lanes = Lanes(self._ops) if self._config.lanes > 1 else None
        self._dropped = watch(self, partial(aside, partial(_close, self._lanes, driver)))

    def _finish(self, begun: Begun | None, operation: Operation[T]) -> T:
        """Run the rest of a direct call."""
        result: T = ((begun and begun.run) or self._driver.run)(operation)
        return result

    # -- one key

    def put(self, key: Key, value: Any, *, if_absent: bool = False, write_once: bool = False,
            soft_pin: bool = False, hard_pin: bool = False, ttl: float | None = None,
            min_replicas: int = 0, batch: bool = False, cost: float | None = None,
            timeout: float | None = None) -> int:  # fmt: skip
        """Store a value, replacing the old one. Returns the number of copies: 0 means not stored.

        ``if_absent``: store only if the key is not there (else 0). ``write_once``: promise that
        this key's content never differs, so that anyone may keep and serve it. On such a key a put
        keeps the bytes that are there: one with the same promise counts as stored, any other is
        answered with 0 (delete the key first to replace them). ``soft_pin``: evicted last.
        ``hard_pin``: never evicted, within the node's quota. ``ttl``: seconds until it expires.
        ``min_replicas``: so many members in sync must have it (0: what the cluster's
        ``min_in_sync`` says). ``batch``: of an offline job, whose values keep to a tenth of the
        memory while others need it. ``cost``: seconds that it took to compute, for eviction.
        Raises OutOfMemory, QuotaExceeded, NotEnoughReplicas.

        ``kv[key] = value`` is the same, and raises Conflict where nothing was stored.
        """
        options = self._ops.put_options(
            if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        done = self._direct.put([key], [value], options, timeout)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.put(key, value, options, timeout, done))

    @overload
    def get(self, key: Key, *, timeout: float | None = None) -> bytes | None: ...

    @overload
    def get(self, key: Key, *, timeout: float | None = None,
            zero_copy: bool) -> bytes | memoryview | None: ...  # fmt: skip

    def get(self, key: Key, *, timeout: float | None = None,
            zero_copy: bool = False) -> bytes | memoryview | None:  # fmt: skip
        """The value, or None if the key is not there. ``zero_copy``: see ``batch_get``."""
        if zero_copy:
            return self._driver.run(self._ops.get_view(key, timeout))
        done = self._direct.read(GET, [key], None, timeout)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.get(key, timeout, done))

    def put_from(self, key: Key, parts: Any, *, if_absent: bool = False, write_once: bool = False,
                 soft_pin: bool = False, hard_pin: bool = False, ttl: float | None = None,
                 min_replicas: int = 0, batch: bool = False, cost: float | None = None,
                 timeout: float | None = None) -> int:  # fmt: skip
        """``put`` of a value that lies in several buffers, one after the other: they are gathered.

        ``parts``: a sequence of contiguous buffers or ``(address, length)`` pairs, or one of them.
        """
        options = self._ops.put_options(
            if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        return self._driver.run(self._ops.put_from(key, parts, options, timeout))

    def get_into(self, key: Key, target: Any, *, offset: int = 0, length: int | None = None,
                 timeout: float | None = None) -> int | None:  # fmt: skip
        """Copy the value into a writable buffer. Returns its size, or None if it is not there.

        ``target`` may be a sequence of buffers, which are filled one after the other (scattered).
        With ``offset`` and ``length`` (None: up to the end) only these bytes of the value come.
        Raises TooLarge if the target is smaller than what comes, and OutOfRange, with the value's
        size, for bytes beyond its end; the target is unchanged then.
        """
        if offset != 0 or length is not None:
            return self._driver.run(self._ops.get_into(key, target, timeout, offset, length))
        done = self._direct.read(GET, [key], [target], timeout)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.get_into(key, target, timeout, begun=done))

    def get_range(self, key: Key, offset: int, length: int | None = None, *,
                  timeout: float | None = None) -> bytes | None:  # fmt: skip
        """``length`` bytes of the value from ``offset`` on (None: up to the end), or None: no key.

        Raises OutOfRange, with the value's size, for bytes beyond its end.
        """
        return self._driver.run(self._ops.get_range(key, offset, length, timeout))

    def exists(self, key: Key, *, timeout: float | None = None) -> bool:
        """Whether the key is there. Neither pins it nor counts as a use."""
        done = self._direct.read(EXISTS, [key], None, timeout)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.exists(key, timeout, done))

    def delete(self, key: Key, *, timeout: float | None = None) -> bool:
        """Delete the key; whether it was there."""
        return self._driver.run(self._ops.delete(key, timeout))

    def expire(self, key: Key, ttl: float | None, *, timeout: float | None = None) -> None:
        """Let the key expire after ``ttl`` seconds; None: never. Raises Miss."""
        self._driver.run(self._ops.expire(key, ttl, timeout))

    def __getitem__(self, key: Key) -> bytes:
        value = self.get(key)
        if value is None:
            raise Miss(f"key {key!r} is not there")
        return value

    def __setitem__(self, key: Key, value: Any) -> None:
        if not self.put(key, value):
            raise Conflict(f"key {key!r} was put write_once and keeps its value: delete it first")

    def __delitem__(self, key: Key) -> None:
        if not self.delete(key):
            raise Miss(f"key {key!r} is not there")

    def __contains__(self, key: Key) -> bool:
        return self.exists(key)

    # -- batches: one message per owner, all owners at once

    def batch_put(self, items: Mapping[Any, Any] | Iterable[tuple[Any, Any]], *,
                  if_absent: bool = False, write_once: bool = False, soft_pin: bool = False,
                  hard_pin: bool = False, ttl: float | None = None, min_replicas: int = 0,
                  batch: bool = False, cost: float | None = None,
                  timeout: float | None = None) -> list[int]:  # fmt: skip
        """``put`` of many (a mapping, or pairs). Returns what ``put`` does for each, in order."""
        options = self._ops.put_options(
            if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        keys, values = pairs_of(items)
        done = self._direct.put(keys, values, options, timeout)
        if isinstance(done, list):
            return done
        pairs = zip(keys, values, strict=True)
        return self._finish(done, self._ops.batch_put(pairs, options, timeout, done))

    @overload
    def batch_get(
        self, keys: Iterable[Key], *, timeout: float | None = None, within: float | None = None
    ) -> list[bytes | None]: ...

    @overload
    def batch_get(self, keys: Iterable[Key], *, timeout: float | None = None,
                  zero_copy: bool) -> Sequence[bytes | memoryview | None]: ...  # fmt: skip

    def batch_get(
        self,
        keys: Iterable[Key],
        *,
        timeout: float | None = None,
        zero_copy: bool = False,
        within: float | None = None,
    ) -> Sequence[bytes | memoryview | None]:
        """The values in the order of the keys; None where a key is not there.

        ``within``: seconds; what does not come in this time counts as not there, and at once if
        its node sees that the disk would take longer.

        ``zero_copy``: read-only memoryviews. Those of a node on this host lie in its memory, which
        it uses for nothing else until each is released (``memoryview.release``, or with the last
        reference to it and to all that was made of it), whatever becomes of the key; they count
        against the node's ``view_quota_bytes`` (QuotaExceeded). Values of other nodes are copied
        into memory of this process, and so are all with ``path="tcp"`` or ``"zmq"``, and those
        that are compared with checksums.
        """
        hints = get_hints(within)
        if zero_copy:
            return self._driver.run(self._ops.batch_get_views(keys, timeout, hints))
        done = self._direct.read(GET, keys, None, timeout, hints)
        if isinstance(done, list):
            return done
        return self._finish(done, self._ops.batch_get(keys, timeout, done, hints))

    def batch_put_from(self, keys: Iterable[Key], values: Iterable[Any], *, if_absent: bool = False,
                       write_once: bool = False, soft_pin: bool = False, hard_pin: bool = False,
                       ttl: float | None = None, min_replicas: int = 0, batch: bool = False,
                       cost: float | None = None,
                       timeout: float | None = None) -> list[int]:  # fmt: skip
        """``put_from`` of many: the parts of each value. Returns the copies of each, in order."""
        options = self._ops.put_options(
            if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        done = self._direct.put(keys, values, options, timeout)
        if isinstance(done, list):
            return done
        return self._finish(done, self._ops.batch_put_from(keys, values, options, timeout, done))

    def batch_get_into(self, keys: Iterable[Key], targets: Iterable[Any], *,
                       ranges: Iterable[tuple[int, int | None]] | None = None,
                       within: float | None = None,
                       timeout: float | None = None) -> list[int | None]:  # fmt: skip
        """``get_into`` of many: a buffer, or a sequence of them, for each key.

        ``ranges``: an (offset, length) for each key; a key may come several times. Returns the
        bytes that were copied for each; None for a miss. ``within``: as of ``batch_get``; the
        target of a value that was late may hold a part of it.
        """
        hints = get_hints(within)
        if ranges is not None or type(targets) is not list:
            return self._driver.run(
                self._ops.batch_get_into(keys, targets, timeout, ranges, None, hints)
            )
        if self._lanes is not None:
            return self._lanes.read(partial(self._read_into, hints), keys, targets, timeout)
        return self._read_into(hints, keys, targets, timeout)

    def _read_into(
        self, hints: wire.TimedGet | None, keys: Any, targets: Any, timeout: float | None
    ) -> list[int | None]:
        done = self._direct.read(GET, keys, targets, timeout, hints)
        if isinstance(done, list):
            return done
        return self._finish(
            done, self._ops.batch_get_into(keys, targets, timeout, None, done, hints)
        )

    def batch_get_range(self, keys: Iterable[Key], ranges: Iterable[tuple[int, int | None]], *,
                        timeout: float | None = None) -> list[bytes | None]:  # fmt: skip
        """``get_range`` of many: an (offset, length) for each key."""
        return self._driver.run(self._ops.batch_get_range(keys, ranges, timeout))

    def batch_exists(
        self,
        keys: Iterable[Key],
        *,
        prefetch: bool = False,
        within: float | None = None,
        timeout: float | None = None,
    ) -> list[bool]:
        """``exists`` of many. ``prefetch``, ``within``: see ``match_prefix``."""
        hints = lookup_hints(prefetch, within)
        done = self._direct.read(EXISTS, keys, None, timeout, hints)
        if isinstance(done, list):
            return done
        return self._finish(done, self._ops.batch_exists(keys, timeout, done, hints))

    def batch_delete(self, keys: Iterable[Key], *, timeout: float | None = None) -> list[bool]:
        """``delete`` of many."""
        return self._driver.run(self._ops.batch_delete(keys, timeout))

    def match_prefix(
        self,
        keys: Sequence[Key],
        *,
        prefetch: bool = False,
        within: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """How many of the keys, from the start, are there without a gap.

        ``prefetch``: they count as used, and nodes begin to bring them up from disk. ``within``:
        what a disk would not bring in so many seconds counts as not there.
        """
        hints = lookup_hints(prefetch, within)
        done = self._direct.read(MATCH, keys, None, timeout, hints)
        if isinstance(done, list):
            return matched(done)
        return self._finish(done, self._ops.match_prefix(keys, timeout, done, hints))

    def locate_prefix(self, keys: Sequence[Key], *, timeout: float | None = None) -> Prefix:
        """``match_prefix`` for routers, in one round trip: with the nodes that serve those keys,
        how many each, and their loads."""
        return self._driver.run(self._ops.locate_prefix(keys, timeout))

    def prefetch(self, keys: Iterable[Key], *, timeout: float | None = None) -> int:
        """Bring keys up ahead of their use, which counts as one; how many are there.

        Nodes begin to load them from disk, which is not waited for. A client with a near cache
        fetches them into that, and returns when they have come.
        """
        return self._driver.run(self._ops.prefetch(keys, timeout))

    # -- ranges

    def scan(self, prefix: Key = b"", *, page: int = 256,
             timeout: float | None = None) -> Iterator[tuple[bytes, bytes]]:  # fmt: skip
        """All keys with the prefix and their values, page by page; keys in no particular order.

        A key that is there throughout is seen exactly once, also while buckets move; one that is
        put or deleted meanwhile may or may not be seen. ``timeout`` is that of each page.
        """
        for keys in self._pages(prefix, page, timeout):
            values = self.batch_get([k for k, _ in keys], timeout=timeout)
            for (key, _), value in zip(keys, values, strict=True):
                if value is not None:
                    yield key, value

    def scan_keys(self, prefix: Key = b"", *, page: int = 4096,
                  timeout: float | None = None) -> Iterator[tuple[bytes, int]]:  # fmt: skip
        """As ``scan``, with the values' sizes instead of the values."""
        for keys in self._pages(prefix, page, timeout):
            yield from keys

    def _pages(
        self, prefix: Key, page: int, timeout: float | None
    ) -> Iterator[list[tuple[bytes, int]]]:
        cursor = scan_cursor(self._ops, prefix, page)
        while not cursor.done:
            yield self._driver.run(self._ops.scan_page(cursor, timeout))

    def delete_range(self, prefix: Key, *, timeout: float | None = None) -> int:
        """Delete all keys with the prefix (b"": all); how many there were.

        It goes in steps, and ``timeout`` is that of each.
        """
        return self._driver.run(self._ops.delete_range(prefix, timeout))

    # -- keeping and looking

    def pin(
        self, keys: Iterable[Key], *, ttl: float = PIN_TTL_S, timeout: float | None = None
    ) -> list[bool]:
        """Keep keys from eviction for ``ttl`` seconds (again: prolongs); which were there.

        Pins count against the node's quota (QuotaExceeded) and end with their time.
        """
        return self._driver.run(self._ops.pin(keys, ttl, timeout))

    def unpin(self, keys: Iterable[Key], *, timeout: float | None = None) -> list[bool]:
        """Take pins back, also those set by ``put``; which keys were there."""
        return self._driver.run(self._ops.unpin(keys, timeout))

    def stats(self, *, timeout: float | None = None) -> dict[str, wire.NodeStats]:
        """What each node says of itself, by ``node@boot``."""
        return self._driver.run(self._ops.stats(timeout))

    def report_usage(self, usage: wire.Usage, *, timeout: float | None = None) -> bool:
        """For adapters: add to the cluster's metrics of engines. False: no node has taken it."""
        return self._driver.run(self._ops.report_usage(usage, timeout))

    def removals(self, cursor: RemovalCursor, *, timeout: float | None = None) -> RemovedKeys:
        """For adapters: which keys may have gone since the last call with this cursor."""
        return self._driver.run(follow(self._ops.context(timeout), cursor))

    def drain(self, node: str, *, draining: bool = True, timeout: float | None = None) -> None:
        """Let a node (by id) give all its buckets and copies to the others, in the background.

        ``draining=False``: it takes buckets again. Raises InvalidArgument for a node that is not
        there, Unreachable if it does not answer.
        """
        self._driver.run(self._ops.drain(node, draining, timeout))

    def scrub(
        self, nodes: Iterable[str] = (), *, bytes_per_s: int = 0, timeout: float | None = None
    ) -> dict[str, wire.Scrubbed]:
        """Let nodes (by id; default: all) compare their objects with their checksums.

        What differs is dropped and counted. Returns at once, with how far each is, by
        ``node@boot``; ``bytes_per_s`` 0 only asks. One that is under way goes on as it began.
        Raises InvalidArgument for a node that is not there.
        """
        return self._driver.run(self._ops.scrub(nodes, bytes_per_s, timeout))

    # -- life

    def close(self) -> None:
        """Close the sockets. Calls that are under way in other threads keep theirs to the end."""
        _close(self._lanes, self._driver)
        if self._dropped is not None:
            self._dropped.detach()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None,
                 trace: TracebackType | None) -> None:  # fmt: skip
        self.close()


def _close(lanes: Lanes | None, driver: SyncDriver) -> None:
    if lanes is not None:
        lanes.close()
    driver.close()


def scan_cursor(ops: Operations, prefix: Key, page: int) -> ScanCursor:
    """Raises InvalidArgument."""
    page = whole_number("page", page, 1, ops.limits.scan_keys_max)
    return ScanCursor(encode_prefix(prefix, ops.limits), page)
