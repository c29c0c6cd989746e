"""The blocking client. One instance serves all threads of a process.

An ordinary put, get, delete or existence check begins in C (``calls/drivers/fast_path.py``). Python
code in ``calls/operations/client_calls.py`` finishes whatever the C code leaves undone, and
implements the other calls. Both run in the calling thread, which has sockets of its own until the
call returns. Responses from the nodes keep the client's routing table (the *ring*) current. One
background thread releases what an idle client no longer needs (``calls/drivers/upkeep.py``).

After changing a call of ``Client``, run ``scripts/gen_async_client.py``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from numbers import Real
from random import Random
from types import TracebackType
from typing import Any, Self, TypeVar, overload
from weakref import finalize

from msgspec.structs import replace

from p2pkv import clock
from p2pkv.calls.drivers.blocking_driver import SocketDriver
from p2pkv.calls.drivers.fast_path import EXISTS, GET, MATCH, PUT, PUT_PARTS, FastPath
from p2pkv.calls.drivers.lanes import Lanes, Split
from p2pkv.calls.drivers.value_batch import ValueBatch
from p2pkv.calls.operations.admission_requests import PromptOffer, offer
from p2pkv.calls.operations.arguments import (
    DELETING,
    UNPINNING,
    Key,
    expire_options,
    get_options,
    key_list,
    listed,
    lookup_options,
    pairs_of,
    pin_options,
    put_options,
    within_ms,
)
from p2pkv.calls.operations.batches import Make, matched
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.calls.operations.near_cache import NearCache
from p2pkv.calls.operations.outcomes import all_of, only
from p2pkv.calls.operations.prefixes import Prefix
from p2pkv.calls.operations.registered_memory import RegisteredMemory
from p2pkv.calls.operations.removals import RemovalCursor, RemovedKeys, follow
from p2pkv.calls.operations.routing import Location, Router, RoutingTable
from p2pkv.calls.operations.scans import PAGES_LISTED, Listing, fetch_batches
from p2pkv.calls.operations.touch_requests import Prompts, TouchResult, touch
from p2pkv.calls.tensors.device_buffers import of_parts, pool_of
from p2pkv.calls.tensors.device_calls import get_parts, put_parts, reaches_directly
from p2pkv.calls.tensors.tensor_calls import TensorCalls
from p2pkv.clock import Seconds
from p2pkv.cluster.discovery.first_node import known_nodes, require_address
from p2pkv.config import ClientConfig, EtcdConfig, default, load, parse_size
from p2pkv.config import replace as replace_config
from p2pkv.config.client_settings import ClientSettings
from p2pkv.errors import BatchError, ClosedClient, ConfigError, Conflict, Miss
from p2pkv.host import uwsgi
from p2pkv.host.finalizers import defer_if_on_own_thread, run_in_background, watch
from p2pkv.host.per_process import PerProcess
from p2pkv.protocol import wire
from p2pkv.protocol.buffers import copy
from p2pkv.protocol.requests import Operation, PartialResult
from p2pkv.transport.rdma.routes import RdmaUse, metrics_of
from p2pkv.types import Member

log = logging.getLogger("p2pkv.config")

T = TypeVar("T")
_Connection = tuple[Any, FastPath, Lanes, Callable[[], object]]
"""A driver, its direct calls and lanes, and a function that closes them without blocking."""


class _DefaultText(str):
    """A default text that can be distinguished from the same text passed by the caller."""


class _DefaultNumber(float):
    """A default number that can be distinguished from the same number passed by the caller."""


def _default_argument(field: str) -> Any:
    """Return the default of an argument that stands for a field of ClientConfig. If the caller
    leaves the argument out, its value comes from the environment or the configuration file."""
    value = default(ClientConfig, field)
    return _DefaultText(value) if isinstance(value, str) else _DefaultNumber(value)


CLUSTER: str = _default_argument("cluster")
TIMEOUT_S: float = _default_argument("timeout_s")
PATH: str = _default_argument("path")
CHECKSUMS: str = _default_argument("checksums")
USUAL_ENDPOINTS = default(EtcdConfig, "endpoints")
PIN_TTL_S = 60.0


def client_config(
    etcd_endpoints: Sequence[str] | str | None,
    seeds: Sequence[str] | str | None,
    etcd: EtcdConfig | None,
    timeout: Seconds,
    **more: Any,
) -> ClientConfig:
    """Build a ClientConfig from the arguments of Client or AsyncClient. Raises ConfigError."""
    default_types = (_DefaultText, _DefaultNumber)
    given = {name: value for name, value in more.items() if not isinstance(value, default_types)}
    if (
        not isinstance(timeout, default_types)
        and given.setdefault("timeout_s", timeout) is not timeout
    ):
        raise ConfigError("timeout and timeout_s are aliases: pass only one", "timeout_s")
    given |= {name: clock.in_seconds(value) for name, value in given.items() if name.endswith("_s")}
    given |= {"etcd": etcd, "seeds": _addresses(seeds)}
    if getattr(etcd, "endpoints", USUAL_ENDPOINTS) is USUAL_ENDPOINTS:
        given["etcd.endpoints"] = _addresses(etcd_endpoints)
    elif etcd_endpoints is not None:
        log.warning("etcd_endpoints is ignored, since etcd= has its own endpoints")
    config = load(ClientConfig, given)
    require_address(config)
    return config


def _addresses(given: Any) -> Any:
    return list(given) if isinstance(given, Iterable) and not isinstance(given, str) else given


def _router(
    config: ClientConfig, near_cache_bytes: Any, ring_endpoints: Iterable[str] = ()
) -> Router:
    if isinstance(near_cache_bytes, str):
        near_cache_bytes = parse_size(near_cache_bytes, "near_cache_bytes")
    elif not (near_cache_bytes is None or isinstance(near_cache_bytes, Real)):
        raise ConfigError(
            f"near_cache_bytes = {near_cache_bytes!r}: must be a number of bytes, such as 64MiB",
            "near_cache_bytes",
        )
    age_ns = clock.seconds(config.near_cache_s)
    router = Router(NearCache(near_cache_bytes, age_ns) if near_cache_bytes else None)
    router.known_nodes = known_nodes(config, ring_endpoints)
    return router


class BaseClient(PerProcess):
    """The constructor and the calls that never wait, which Client and AsyncClient share."""

    _PER_PROCESS = "_config", "_rdma", "_ops", "_memory", "_driver", "_direct", "_lanes", "_dropped"
    _config: ClientConfig
    _rdma: RdmaUse | None
    _ops: Operations
    _memory: RegisteredMemory
    _driver: Any
    _direct: FastPath
    _lanes: Lanes
    _dropped: finalize[..., Any]
    _owned_by_node = _is_closed = _saves_blocks = _refreshes = False
    offers_prompts = False
    """An adapter sets this if its engine calls ``offer_prompt`` for the blocks that it stores with
    ``batch_put_from``."""

    def __init__(
        self,
        etcd_endpoints: Sequence[str] | str | None = None,
        seeds: Sequence[str] | str | None = None,
        *,
        cluster: str = CLUSTER,
        timeout: Seconds = TIMEOUT_S,
        etcd: EtcdConfig | None = None,
        path: str = PATH,
        near_cache_bytes: int = 0,
        checksums: str = CHECKSUMS,
        **fields: Any,
    ) -> None:
        config = client_config(
            etcd_endpoints,
            seeds,
            etcd,
            timeout,
            cluster=cluster,
            path=path,
            checksums=checksums,
            **fields,
        )
        self._setup(config, near_cache_bytes)

    @classmethod
    def from_config(cls, config: ClientConfig, *, near_cache_bytes: int = 0) -> Self:
        """Create a client from a complete ClientConfig, for example one with other limits."""
        client = cls.__new__(cls)
        client._setup(config, near_cache_bytes)
        return client

    @classmethod
    def _embedded(cls, config: ClientConfig, table: RoutingTable | None) -> Self:
        """Create a client that a node in this process owns, and closes with ``_abort``."""
        client, router = cls.__new__(cls), Router()
        client._owned_by_node, router.table = True, table
        client._settings = ClientSettings(config, 0)
        client._open(config, router, warn=False)
        return client

    def _abort(self, reason: str) -> None:
        """Close the client from any thread. Its calls raise ClosedClient with this reason."""
        self._is_closed = True
        if "_driver" in vars(self):
            self._driver.abort(reason)
            self._dropped.detach()

    def _setup(self, config: ClientConfig, near_cache_bytes: int) -> None:
        self._settings = ClientSettings(config, near_cache_bytes)
        self._open(self._settings.config, _router(config, near_cache_bytes), warn=True)

    def _reopen(self) -> None:
        """Start again from the settings, after a fork or unpickling."""
        if self._is_closed:
            raise ClosedClient("the client is closed")
        parent: Router = self._of_parent["_ops"].router if self._of_parent else Router()
        known = parent.table.endpoints.values() if parent.table else ()
        config = self._settings.config
        router = _router(config, self._settings.near_cache_bytes, [e[0] for e in known if e])
        router.memory.pools = parent.memory.pools  # A child has host memory at the same addresses.
        self._open(config, router, warn=False)  # Workers rarely get a chance to close their copy.
        router.memory.register_like(router.memory)

    def _open(self, config: ClientConfig, router: Router, warn: bool) -> None:
        """With ``warn``, dropping the client without closing it issues a ResourceWarning."""
        if config.path == "auto" and uwsgi.is_master():
            config = replace_config(config, path="tcp")  # Shared memory and RDMA need threads.
        rdma = RdmaUse.of(config.ucx, config.rdma_devices)
        ops = Operations(config, clock.monotonic, Random(), copy, router)
        driver, fast_path, lanes, drop = self._connect(ops)
        vars(self).update(
            _config=config,
            _rdma=rdma,
            _ops=ops,
            _memory=router.memory,
            _driver=driver,
            _direct=fast_path,
            _lanes=lanes,
            _dropped=watch(self, drop, warn),
        )
        self._follow_forks()

    def _connect(self, ops: Operations) -> _Connection:
        """Create the driver. It opens its sockets when the first call needs them."""
        raise NotImplementedError

    def _begin_closing(self) -> bool:
        """Mark the client as closed, and return whether it has a driver to close."""
        if self._owned_by_node:
            return False
        self._is_closed = True
        return "_driver" in vars(self)

    @property
    def tenant_prefix(self) -> bytes:
        """The prefix that this client adds to each key. It is empty without a tenant's key file.

        Calls take and return keys without the prefix, but it counts against
        ``limits.key_bytes_max``.
        """
        return self._ops.router.tenant

    @property
    def router(self) -> Router:
        """This client's view of the ring and the nodes. It is meant for p2pkv's adapters, and may
        change in any release."""
        return self._ops.router

    def locate(self, keys: Iterable[Key]) -> list[Location | None]:
        """Return each key's primary node and bucket, according to the cached ring.

        The call sends no request. An entry is None if the primary is unknown: before the client's
        first call, or while the key's bucket has no primary.
        """
        return self._ops.locate(keys)

    def register_buffer(self, memory: Any, length: int | None = None, *, device: Any = None) -> int:
        """Register memory, so that calls accept ``(address, length)`` pairs within it as buffers.

        ``memory`` is either a contiguous buffer, which the client keeps until it is unregistered,
        or the address of ``length`` bytes, which must stay valid until then. Read-only memory can
        only be the source of a put.

        The memory may be on a GPU: a contiguous tensor of torch or cupy, or an address together
        with ``device`` ("cuda", "cuda:1" or a number). ``batch_get_into`` explains on which CUDA
        stream GPU memory is read and written.

        Returns the address of the memory. Calls raise InvalidArgument for a pair that is outside
        the registered memory.
        """
        if pool := pool_of(memory, length, device):
            return self._ops.memory.register_device(pool)
        return self._ops.memory.register(memory, length)

    def unregister_buffer(self, memory: Any) -> None:
        """Unregister memory, given as the buffer that was registered or as its address.

        No call may be using the memory. Raises InvalidArgument if it is not registered.
        """
        pool = pool_of(memory, None, None)
        self._ops.memory.unregister(pool.address if pool else memory)

    def reaches_directly(self, keys: Iterable[Key]) -> list[bool]:
        """Return for each key whether its value would currently be copied directly between its
        node's memory and the registered memory of a GPU. Sends no request.

        Other values go through pinned memory, so a caller that can stage them faster may do that
        itself. The result is False until this client has registered GPU memory, and a call has
        connected to the key's node. A local node's memory must also be fully registered with CUDA.
        The result is only a hint: a call delivers the same bytes on either path.

        Small values, values on disk and values with checksums to verify may use pinned memory
        anyway.
        """
        return reaches_directly(self._ops, self._ops.stored_keys(keys))

    def rdma_metrics(self) -> dict[str, int]:
        """Return this process's metrics for RDMA transfers and for fallbacks to TCP.

        All clients of the process with the same ``path`` and ``rdma_devices`` share these metrics.
        They are named like the ``rdma_*`` metrics of a node, and are all 0 if the client does not
        use RDMA. The call sends no request.
        """
        return metrics_of(self._rdma.rdma if self._rdma else None)

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_owned_by_node": False}


class Client(BaseClient, TensorCalls):
    """A client of a p2pkv cluster for blocking programs. It is thread-safe.

    ```python
    import p2pkv

    with p2pkv.Client(timeout=10) as kv:
        kv.put("greeting", b"hello")
        print(kv.get("greeting"))  # b'hello'
    ```

    Without arguments, the client uses the cluster that the environment or the configuration file
    names (see ``p2pkv.config``). Otherwise it uses the one that ``p2pkv up`` runs on this host, or
    else the one that ``p2pkv init`` or ``p2pkv join`` has installed here. If there is none, the
    constructor raises ConfigError.

    Parameters:

    - ``etcd_endpoints``: the URLs of the cluster's etcd.
    - ``seeds``: the control endpoints of some nodes, such as ``tcp://10.0.0.7:7400``, to find the
      cluster without etcd.
    - ``cluster``: the cluster's name.
    - ``timeout``: the default timeout of a call in seconds, which is the setting ``timeout_s``.
    - ``etcd``: an ``EtcdConfig``, for TLS and passwords.
    - ``path``: the transport for values, one of ``auto``, ``tcp``, ``zmq`` and ``ucx``.
    - ``near_cache_bytes``: the size of a cache in this process for the ``write_once`` values that
      ``get``, ``batch_get``, tensor reads and byte-range reads fetch. It may serve a value for up
      to ``near_cache_s`` after it has expired or another client has deleted it.
    - ``checksums``: when values are verified (see ``ClientConfig``). A mismatch raises
      CorruptValue.
    - ``fields``: any other field of ``ClientConfig``, such as ``key_file``.

    For an omitted setting, the environment and the configuration file override the default.

    If the first call finds no cluster, it raises Unreachable with the reason within two seconds. If
    you have set a timeout, or the cluster seems to be starting or slow, the call instead logs the
    reason and keeps trying until its timeout.

    A client may be inherited by a forked process, or pickled. The copy opens its own connections at
    its first call. Pickling raises TypeError if a password was passed as an argument.

    A key is a str (encoded as UTF-8) or bytes, of 1 to 1,024 bytes. A value is any contiguous
    buffer of up to ``limits.value_bytes_max`` bytes. Wherever a call takes a buffer, it also takes
    an ``(address, length)`` pair within memory that was passed to ``register_buffer``. A call's
    ``timeout`` defaults to the client's. Every duration is a number of seconds or a ``timedelta``.

    A read's ``within`` is a time limit after which a key counts as a miss instead of failing, for
    example if its node is dead. A value on disk misses immediately if its node expects the load to
    take longer. ``within`` has no effect on errors if it exceeds the timeout. A client that has not
    found its cluster yet first searches for it once, which may take longer than ``within``.

    With a tenant's ``key_file``, all calls concern only that tenant's keys, of up to 1,010 bytes.

    Besides the errors that it documents, a call may raise these (``p2pkv.errors`` lists all):

    - InvalidArgument or TooLarge, for a rejected argument. Nothing was changed.
    - Unreachable, DeadlineExceeded or Stalled, if the call cannot finish by its deadline.
    - Indeterminate, for a write that may have taken effect.
    - BatchError, from batch calls. Its ``results`` hold each key's result or error.

    For a tenant, ``stats`` returns each node's load and memory limit and the tenant's own metrics,
    and ``drain`` and ``scrub`` raise PermissionDenied. With the cluster key, scans and
    ``delete_range`` skip all tenants' keys, which begin with the reserved bytes
    ``\\xff\\xfetenant``.

    In worker processes:

    - A fork keeps registered host memory. Register GPU memory again, and all memory after
      unpickling.
    - A pickle contains no secrets. The worker reads key files itself, at paths that were resolved
      when the client was created, and takes etcd's password from the same variable or file as the
      parent.
    - A copy of ``node.client()`` finds the cluster through the parent's node, and never stops that
      node.
    - Calls in uWSGI's master use TCP.
    - If C code forks from a thread other than the main thread, it must call
      ``PyOS_AfterFork_Child``. Otherwise inherited clients raise ForkedClient.
    """

    _driver: SocketDriver

    def _connect(self, ops: Operations) -> _Connection:
        driver = SocketDriver(ops.config, ops.router)
        lanes = Lanes(ops, lambda: driver)
        return (
            driver,
            driver.direct,
            lanes,
            partial(run_in_background, partial(_close, lanes, driver)),
        )

    def _finish(self, begun: PartialResult | None, operation: Operation[T]) -> T:
        return self._driver.finish(begun, operation)

    def _in_lanes(self, split: Split) -> None:
        try:
            self._lanes.start(split, self._ops, self._direct)
            for items in split.for_caller():
                self._transfer_part(split, items)
            split.wait()
        finally:  # No thread may use a buffer after the call, even after an interrupt.
            split.stop()
            split.wait()

    # -- one key

    def put(
        self,
        key: Key,
        value: Any,
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        min_replicas: int = 0,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Store a value, replacing the old one. Returns the number of copies, or 0 if not stored.

        - ``if_absent`` stores the value only if the key does not exist.
        - ``write_once`` promises that the key always has the same content, so that anyone may cache
          and serve it. A later put on such a key keeps the stored bytes. That put counts as stored
          if it sets ``write_once`` without ``if_absent``, and returns 0 otherwise. Delete the key
          to replace its value.
        - ``soft_pin`` makes the value one of the last to be evicted.
        - ``hard_pin`` keeps the value from being evicted, and counts against the node's
          ``hard_pin_quota``.
        - ``ttl`` is the number of seconds until the key expires.
        - ``min_replicas`` is the number of in-sync replicas that must have the value. With 0, the
          cluster's ``min_in_sync`` applies.
        - ``batch`` marks the value as belonging to an offline job. Such values are limited to a
          tenth of the memory while other values need it.
        - ``cost`` is the number of seconds that the value took to compute. Values that cost much
          more per byte than average are evicted later.

        Raises OutOfMemory, QuotaExceeded or NotEnoughReplicas.

        ``kv[key] = value`` does the same, and raises Conflict if the value was not stored.
        """
        options = put_options(
            self._config, if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        if self._memory.device_pools and (gpu := of_parts([value], self._memory, False, None)):
            steps = put_parts(self, [key], gpu, options, timeout)
            return int(only(self._run_steps(steps)))
        done = self._direct.put(PUT, [key], [value], options, timeout)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.put(key, value, options, timeout, done))

    @overload
    def get(
        self, key: Key, *, timeout: Seconds | None = None, within: Seconds | None = None
    ) -> bytes | None: ...

    @overload
    def get(
        self,
        key: Key,
        *,
        timeout: Seconds | None = None,
        zero_copy: bool,
        within: Seconds | None = None,
    ) -> bytes | memoryview | None: ...

    def get(
        self,
        key: Key,
        *,
        timeout: Seconds | None = None,
        zero_copy: bool = False,
        within: Seconds | None = None,
    ) -> bytes | memoryview | None:
        """Return the value, or None if the key does not exist. ``batch_get`` explains
        ``zero_copy``."""
        options = None if within is None else get_options(within)
        if zero_copy:
            return self._driver.run(self._ops.get_view(key, timeout, options))
        done = self._direct.read(GET, [key], None, timeout, options)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.get(key, timeout, done, options))

    def put_from(
        self,
        key: Key,
        parts: Any,
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        min_replicas: int = 0,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
        stream: Any = None,
    ) -> int:
        """Store the concatenation of several buffers as one value, with the options of ``put``.

        ``parts`` is a contiguous buffer, an ``(address, length)`` pair, or a sequence of those.
        ``batch_get_into`` explains ``stream``.
        """
        options = put_options(
            self._config, if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        if self._memory.device_pools and (gpu := of_parts([parts], self._memory, False, stream)):
            steps = put_parts(self, [key], gpu, options, timeout)
            return int(only(self._run_steps(steps)))
        done = self._direct.put(PUT_PARTS, [key], [parts], options, timeout)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.put_from(key, parts, options, timeout, done))

    def get_into(
        self,
        key: Key,
        target: Any,
        *,
        offset: int = 0,
        length: int | None = None,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
        stream: Any = None,
    ) -> int | None:
        """Copy the value into a writable buffer. Returns the bytes copied, or None for a miss.

        ``target`` may be a sequence of buffers, which are filled one after the other. ``offset``
        and ``length`` select a range of the value. A ``length`` of None means up to its end.
        ``batch_get_into`` explains ``stream``.

        Raises TooLarge if the target is too small, and OutOfRange, with the value's size, if the
        range goes beyond the value's end. The target is unchanged in both cases.
        """
        ranges = None if offset == 0 and length is None else [(offset, length)]
        options = get_options(within)
        if self._memory.device_pools and (gpu := of_parts([target], self._memory, True, stream)):
            steps = get_parts(self, [key], gpu, ranges, options, timeout)
            return only(self._run_steps(steps))  # type: ignore[no-any-return]
        done = self._direct.read(GET, [key], [target], timeout, options, ranges)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(
            done, self._ops.get_into(key, target, timeout, offset, length, done, options)
        )

    def get_range(
        self,
        key: Key,
        offset: int,
        length: int | None = None,
        *,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> bytes | None:
        """Return ``length`` bytes of the value from ``offset`` on, or None for a miss.

        A ``length`` of None means up to the value's end. Raises OutOfRange, with the value's size,
        if the range goes beyond that end.

        Only the range is transferred, and it is never verified against checksums. Two calls may
        read different versions of the value. The near cache hits if it has exactly this range, or
        the whole value.
        """
        options = get_options(within)
        done = self._direct.read(GET, [key], None, timeout, options, [(offset, length)])
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.get_range(key, offset, length, timeout, done, options))

    def exists(
        self, key: Key, *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> bool:
        """Return whether the key exists. This neither pins the key nor counts as a use of it."""
        options = None if within is None else lookup_options(False, within, self._ops.reads)
        done = self._direct.read(EXISTS, [key], None, timeout, options)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.exists(key, timeout, done, options))

    def delete(self, key: Key, *, timeout: Seconds | None = None) -> bool:
        """Delete the key. Returns whether it existed."""
        with self._driver.removing(timeout) as left_s:
            done = self._direct.change(DELETING, [key], left_s)
            if isinstance(done, list):
                return done[0]  # type: ignore[no-any-return]
            return self._finish(done, self._ops.delete(key, left_s, done))

    def expire(self, key: Key, ttl: Seconds | None, *, timeout: Seconds | None = None) -> None:
        """Make the key expire after ``ttl`` seconds, or never if it is None or ``math.inf``.

        Raises Miss if the key does not exist.
        """
        with self._driver.removing(timeout) as left_s:
            done = self._direct.change(expire_options(ttl), [key], left_s)
            if not isinstance(done, list):
                self._finish(done, self._ops.expire(key, ttl, left_s, done))
            elif not done[0]:
                raise self._ops.miss_of(key)

    def ttl(
        self, key: Key, *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> float | None:
        """Return the seconds until the key expires, ``math.inf`` if it never does, or None if it
        does not exist. This does not count as a use of the key."""
        limit_ms = within_ms(within)
        done = self._direct.ttls([key], timeout, limit_ms)
        if isinstance(done, list):
            return done[0]  # type: ignore[no-any-return]
        return self._finish(done, self._ops.ttl(key, timeout, done, limit_ms))

    def __getitem__(self, key: Key) -> bytes:
        value = self.get(key)
        if value is None:
            raise Miss(f"key {key!r} was not found")
        return value

    def __setitem__(self, key: Key, value: Any) -> None:
        if not self.put(key, value):
            raise Conflict(f"key {key!r} is write_once and cannot be overwritten: delete it first")

    def __delitem__(self, key: Key) -> None:
        if not self.delete(key):
            raise Miss(f"key {key!r} was not found")

    def __contains__(self, key: Key) -> bool:
        return self.exists(key)

    # -- batches: one message per owner, sent to all owners concurrently

    def batch_put(
        self,
        items: Mapping[Any, Any] | Iterable[tuple[Any, Any]],
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        min_replicas: int = 0,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[int]:
        """Store many values, given as a mapping or as pairs of key and value. Returns what ``put``
        would return for each, in order."""
        options = put_options(
            self._config, if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        keys, values = pairs_of(items)
        if self._memory.device_pools and (gpu := of_parts(values, self._memory, False, None)):
            steps = put_parts(self, keys, gpu, options, timeout)
            return all_of(self._run_steps(steps))
        return self._transfer(ValueBatch(PUT, keys, values, options), timeout)

    def _transfer(self, batch: ValueBatch, timeout: Seconds | None) -> list[Any]:
        """Put or get a batch, in several parts at once if it is large."""
        if not self._lanes.may_split(batch):
            return self._transfer_whole(batch, timeout)
        if split := self._lanes.split(self._ops, batch, timeout):
            self._in_lanes(split)
            results = split.results()
        else:
            results = self._transfer_whole(batch, timeout)
        self._lanes.note(batch, results)
        return results

    def _transfer_part(self, split: Split, items: list[int]) -> None:
        with split.transferring(items) as (batch, timeout, results):
            results += self._transfer_whole(batch, timeout)

    def _transfer_whole(self, batch: ValueBatch, timeout: Seconds | None) -> list[Any]:
        done = batch.begin(self._direct, timeout)
        if isinstance(done, list):
            return done
        return self._finish(done, batch.rest(self._ops, timeout, done))

    @overload
    def batch_get(
        self, keys: Iterable[Key], *, timeout: Seconds | None = None, within: Seconds | None = None
    ) -> list[bytes | None]: ...

    @overload
    def batch_get(
        self,
        keys: Iterable[Key],
        *,
        timeout: Seconds | None = None,
        zero_copy: bool,
        within: Seconds | None = None,
    ) -> Sequence[bytes | memoryview | None]: ...

    def batch_get(
        self,
        keys: Iterable[Key],
        *,
        timeout: Seconds | None = None,
        zero_copy: bool = False,
        within: Seconds | None = None,
    ) -> Sequence[bytes | memoryview | None]:
        """Return the values in the order of the keys, with None for each key that does not exist.

        With ``zero_copy``, the values are read-only memoryviews. A view from a node on this host
        points into that node's memory. Whatever happens to the key, the node does not reuse the
        memory until the view is released, by ``memoryview.release`` or by dropping the last
        reference to it and to everything derived from it. Each connection may hold views of up to
        the node's ``view_quota_bytes``. Further keys fail with QuotaExceeded, which a batch reports
        in a BatchError. Values are copied into this process instead if the client does not share
        memory with their node (for example on another host, or with ``path`` "tcp" or "zmq"), or if
        they are compared with checksums.

        glibc returns large freed results to the kernel, so each call pays for page faults unless
        you raise ``MALLOC_TRIM_THRESHOLD_`` and ``MALLOC_MMAP_THRESHOLD_``. In a forked child, a
        view is valid only while the parent also keeps it.
        """
        keys, options = key_list(keys), get_options(within)
        if zero_copy:
            return self._driver.run(self._ops.batch_get_views(keys, timeout, options))
        return self._transfer(ValueBatch(GET, keys, None, options), timeout)

    def batch_put_from(
        self,
        keys: Iterable[Key],
        values: Iterable[Any],
        *,
        if_absent: bool = False,
        write_once: bool = False,
        soft_pin: bool = False,
        hard_pin: bool = False,
        ttl: Seconds | None = None,
        min_replicas: int = 0,
        batch: bool = False,
        cost: Seconds | None = None,
        timeout: Seconds | None = None,
        stream: Any = None,
    ) -> list[int]:
        """Store many values, each given as the parts that ``put_from`` takes. Returns the number of
        copies of each, in order. ``batch_get_into`` explains ``stream``."""
        options = put_options(
            self._config, if_absent, write_once, soft_pin, hard_pin, ttl, min_replicas, batch, cost
        )
        if self.offers_prompts or self._saves_blocks:
            options = replace(options, offered=self.offers_prompts, recomputed=self._saves_blocks)
        keys, values = key_list(keys), listed("values", values)
        if self._memory.device_pools and (gpu := of_parts(values, self._memory, False, stream)):
            steps = put_parts(self, keys, gpu, options, timeout)
            return all_of(self._run_steps(steps))
        return self._put_parts(keys, values, options, timeout)

    def _put_parts(
        self, keys: list[Any], values: list[Any], options: wire.PutOptions, timeout: Seconds | None
    ) -> list[int]:
        return self._transfer(ValueBatch(PUT_PARTS, keys, values, options), timeout)

    def batch_get_into(
        self,
        keys: Iterable[Key],
        targets: Iterable[Any],
        *,
        ranges: Iterable[tuple[int, int | None]] | None = None,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
        stream: Any = None,
    ) -> list[int | None]:
        """Copy many values into ``targets``, which has a buffer or a sequence of them for each key.

        Returns the number of bytes copied for each key, or None for a miss. ``ranges`` gives an
        ``(offset, length)`` for each key, and a key may appear several times. After a miss, the
        target may be partly overwritten, for example by a value that was still arriving when
        ``within`` expired.

        Registered memory of a GPU is read or written after the work already queued on ``stream``: a
        stream of torch or cupy, or its integer handle. The default is the current stream of the
        framework whose tensor was registered. For a raw pointer it is torch's current stream if
        torch uses CUDA, and otherwise the default stream. All bytes have arrived when the call
        returns. Raises DeviceError if the GPU's driver rejects a copy.
        """
        keys, targets, options = key_list(keys), listed("targets", targets), get_options(within)
        ranges = None if ranges is None else listed("ranges", ranges)
        if self._memory.device_pools and (gpu := of_parts(targets, self._memory, True, stream)):
            return all_of(self._run_steps(get_parts(self, keys, gpu, ranges, options, timeout)))
        return self._transfer(ValueBatch(GET, keys, targets, options, ranges), timeout)

    def _read_into(
        self,
        keys: list[Any],
        targets: list[Any],
        timeout: Seconds | None,
        options: wire.Get | None = None,
        ranges: list[Any] | None = None,
    ) -> list[int | None]:
        return self._transfer(ValueBatch(GET, keys, targets, options, ranges), timeout)

    def _read_new(
        self, keys: list[Any], make: Make, timeout: Seconds | None, options: wire.Get | None
    ) -> list[Any]:
        try:
            return self._transfer(ValueBatch(GET, keys, make, options), timeout)
        except BatchError as e:
            return e.results

    def batch_get_range(
        self,
        keys: Iterable[Key],
        ranges: Iterable[tuple[int, int | None]],
        *,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[bytes | None]:
        """Return a range of each value, as ``get_range`` does. ``ranges`` gives an ``(offset,
        length)`` for each key."""
        keys, ranges, options = key_list(keys), listed("ranges", ranges), get_options(within)
        done = self._direct.read(GET, keys, None, timeout, options, ranges)
        if isinstance(done, list):
            return done
        return self._finish(done, self._ops.batch_get_range(keys, ranges, timeout, done, options))

    def batch_exists(
        self,
        keys: Iterable[Key],
        *,
        prefetch: bool = False,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> list[bool]:
        """Return whether each key exists. ``match_prefix`` explains ``prefetch``."""
        keys = key_list(keys)
        options = lookup_options(prefetch, within, self._ops.reads, self._refreshes)
        done = self._direct.read(EXISTS, keys, None, timeout, options)
        if isinstance(done, list):
            return done
        return self._finish(done, self._ops.batch_exists(keys, timeout, done, options))

    def batch_delete(self, keys: Iterable[Key], *, timeout: Seconds | None = None) -> list[bool]:
        """Delete many keys. Returns whether each one existed."""
        keys = key_list(keys)
        with self._driver.removing(timeout) as left_s:
            done = self._direct.change(DELETING, keys, left_s)
            if isinstance(done, list):
                return done
            return self._finish(done, self._ops.batch_delete(keys, left_s, done))

    def batch_expire(
        self, keys: Iterable[Key], ttl: Seconds | None, *, timeout: Seconds | None = None
    ) -> list[bool]:
        """Give many keys one new ``ttl``, as ``expire`` does. Returns whether each key exists."""
        keys = key_list(keys)
        with self._driver.removing(timeout) as left_s:
            done = self._direct.change(expire_options(ttl), keys, left_s)
            if isinstance(done, list):
                return done
            return self._finish(done, self._ops.batch_expire(keys, ttl, left_s, done))

    def batch_ttl(
        self, keys: Iterable[Key], *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> list[float | None]:
        """Return what ``ttl`` would return for each key."""
        keys, limit_ms = key_list(keys), within_ms(within)
        done = self._direct.ttls(keys, timeout, limit_ms)
        if isinstance(done, list):
            return done
        return self._finish(done, self._ops.batch_ttl(keys, timeout, done, limit_ms))

    def match_prefix(
        self,
        keys: Sequence[Key],
        *,
        prefetch: bool = False,
        within: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Return how many of the keys exist, counting from the first one up to the first miss.

        With ``prefetch``, the keys count as used, and their nodes begin to load them from disk.
        """
        keys, options = key_list(keys), lookup_options(prefetch, within, self._ops.reads)
        done = self._direct.read(MATCH, keys, None, timeout, options)
        if isinstance(done, list):
            return matched(done)
        return self._finish(done, self._ops.match_prefix(keys, timeout, done, options))

    def locate_prefix(
        self, keys: Sequence[Key], *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> Prefix:
        """Match a prefix as ``match_prefix`` does, in one round trip, for request routers.

        The result also names the nodes that serve the matched keys, how many of them each node
        serves, and each node's load.
        """
        options = lookup_options(False, within, self._ops.reads)
        return self._driver.run(self._ops.locate_prefix(keys, timeout, options))

    def prefetch(
        self, keys: Iterable[Key], *, within: Seconds | None = None, timeout: Seconds | None = None
    ) -> int:
        """Mark keys as recently used, and load their values ahead of time. Returns how many exist.

        The nodes begin to load the values from disk, and the call does not wait for that. A client
        with a near cache instead fetches the values, caches the ``write_once`` ones, and returns
        when all have arrived.
        """
        return self._driver.run(self._ops.prefetch(keys, timeout, within))

    # -- ranges

    def scan(
        self, prefix: Key = b"", *, page: int = 256, timeout: Seconds | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield every key that has the prefix, with its value, in no particular order.

        A key that exists throughout the scan is seen exactly once, even while buckets move. A key
        that is put or deleted meanwhile may or may not be seen. One step fetches up to ``page``
        values and 16 MiB, or lists the keys of up to 16 pages. ``timeout`` applies to each step.
        """
        for listing in self._listings(prefix, page, PAGES_LISTED, timeout):
            for keys in fetch_batches(listing, page):
                for key, value in zip(keys, self.batch_get(keys, timeout=timeout), strict=True):
                    if value is not None:
                        yield key, value

    def scan_keys(
        self, prefix: Key = b"", *, page: int = 4096, timeout: Seconds | None = None
    ) -> Iterator[tuple[bytes, int]]:
        """Yield the same keys as ``scan``, each with the size of its value."""
        for keys, sizes in self._listings(prefix, page, 1, timeout):
            yield from zip(keys, sizes, strict=True)

    def _listings(
        self, prefix: Key, page: int, pages: int, timeout: Seconds | None
    ) -> Iterator[Listing]:
        cursor = self._ops.scan_cursor(prefix, page, pages)
        while not cursor.done:
            yield self._driver.run(self._ops.scan_page(cursor, timeout))

    def delete_range(self, prefix: Key, *, timeout: Seconds | None = None) -> int:
        """Delete every key that has the prefix. Returns how many keys were deleted.

        An empty prefix matches all keys, except that a client with the cluster key skips tenants'
        keys. The call works in steps, and ``timeout`` applies to each.
        """
        with self._driver.removing(timeout):
            return self._driver.run(self._ops.delete_range(prefix, timeout))

    # -- pins and administration

    def pin(
        self, keys: Iterable[Key], *, ttl: Seconds = PIN_TTL_S, timeout: Seconds | None = None
    ) -> list[bool]:
        """Protect keys from eviction for ``ttl`` seconds. Returns whether each key exists.

        Pinning a key again extends its pin, and overwriting the key ends it. Pins count against the
        node's ``hard_pin_quota``. If keys exceed it, the call raises BatchError, with QuotaExceeded
        as their result.
        """
        keys = key_list(keys)
        done = self._direct.change(pin_options(ttl), keys, timeout)
        if isinstance(done, list):
            return done
        return self._finish(done, self._ops.pin(keys, ttl, timeout, done))

    def unpin(self, keys: Iterable[Key], *, timeout: Seconds | None = None) -> list[bool]:
        """Remove this client's pins on the keys. Returns whether each key exists.

        Soft and hard pins set by any client's ``put`` are removed too. A pin from another client's
        ``pin`` call stays.
        """
        keys = key_list(keys)
        done = self._direct.change(UNPINNING, keys, timeout)
        if isinstance(done, list):
            return done
        return self._finish(done, self._ops.unpin(keys, timeout, done))

    def stats(
        self, *, timeout: Seconds | None = None, nodes: Iterable[str] = ()
    ) -> dict[str, wire.NodeStats]:
        """Return a report of each node that responds, keyed by ``node@boot``.

        A report's ``figures`` maps the names of metrics to their values, and its ``labels`` has
        texts such as the node's version. If ``nodes`` has any ids, only those nodes are queried.
        """
        return self._driver.run(self._ops.stats(timeout, nodes))

    def report_usage(self, usage: wire.Usage, *, timeout: Seconds | None = None) -> bool:
        """Add an adapter's usage to the cluster's engine metrics. Returns False if no node has
        accepted the report."""
        return self._driver.run(self._ops.report_usage(usage, timeout))

    def offer_prompt(
        self, prompt: PromptOffer, behind: Container[Member], *, timeout: Seconds | None = None
    ) -> bool:
        """Request disk admission for an adapter's prompt. Returns True if it was admitted.

        ``behind`` contains the nodes whose disks have a write backlog. Only those that store a part
        of the prompt get the request, and all of them must admit it. If there are none, the prompt
        counts as admitted.
        """
        return self._driver.run(offer(self._ops.context(timeout), prompt, behind))

    def touch_prompts(
        self,
        prompts: Prompts,
        engine: int,
        away: Container[Member],
        caches: Mapping[Member, int],
        *,
        timeout: Seconds | None = None,
    ) -> TouchResult:
        """Update the eviction order of an adapter's blocks on their nodes.

        ``away`` contains the unavailable nodes, which are skipped.
        """
        context, in_memory = self._ops.context(timeout), self._saves_blocks
        return self._driver.run(touch(context, prompts, engine, away, caches, in_memory))

    def removals(self, cursor: RemovalCursor, *, timeout: Seconds | None = None) -> RemovedKeys:
        """Return the keys that may have been removed since the last call with this cursor.

        This call is meant for adapters.
        """
        return self._driver.run(follow(self._ops.context(timeout), cursor))

    def drain(self, node: str, *, draining: bool = True, timeout: Seconds | None = None) -> None:
        """Make the node with this id hand all its buckets and copies to the other nodes.

        The node does so in the background. With ``draining=False``, it accepts buckets again.
        Raises InvalidArgument if no node with this id is up, and Unreachable if the node does not
        respond.
        """
        self._driver.run(self._ops.drain(node, draining, timeout))

    def scrub(
        self, nodes: Iterable[str] = (), *, bytes_per_s: int = 0, timeout: Seconds | None = None
    ) -> dict[str, wire.Scrubbed]:
        """Make the nodes with these ids, or all nodes, compare their values with their checksums.

        ``bytes_per_s`` is the rate at which each node checks its memory. With the default of 0, the
        call starts nothing, and only queries the progress. A scrub that is already running
        continues unchanged. A node drops and counts each value that differs.

        The call does not wait for the scrub. It returns the progress of each node that responds,
        keyed by ``node@boot``. Raises InvalidArgument if a named node is not up.
        """
        return self._driver.run(self._ops.scrub(nodes, bytes_per_s, timeout))

    # -- closing

    def close(self) -> None:
        """Close the sockets. Calls in flight on other threads keep theirs until they return."""
        if self._begin_closing() and not defer_if_on_own_thread(self.close):
            _close(self._lanes, self._driver)
            self._dropped.detach()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def _close(lanes: Lanes, driver: SocketDriver) -> None:
    lanes.close()
    driver.close()
