"""Lists every public call, with the Valkey commands that do its job.

A call's required arguments are the attributes of ``Data`` that have their names.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Mapping
from itertools import chain
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

import numpy as np

KIB = 1 << 10
KEYS, BATCH_VALUE_BYTES, VALUE_BYTES = 100, 8 * KIB, 16 * KIB
"""The usual sizes. A batch grows by its number of keys, and a single call by its value."""
RANGE_BYTES = 64
Command = tuple[Any, ...]


class Data:
    """The arguments of one call. ``value`` is a stored tensor, so that all reads accept it."""

    def __init__(self, name: str, count: int, tensor: np.ndarray, value: bytes, pool: Any) -> None:
        size, start = len(value), ctypes.addressof(ctypes.c_char.from_buffer(pool))
        self.prefix = self.regex_pattern = f"{name}/"
        self.keys = self.base_keys = [f"{name}/{i}" for i in range(count)]
        self.key, self.value, self.tensor = self.keys[0], value, tensor
        self.values, self.tensors_list = [value] * count, [tensor] * count
        self.items = dict.fromkeys(self.keys, value)
        self.tensor_items = dict.fromkeys(self.keys, tensor)
        self.parts = [value[:RANGE_BYTES], memoryview(value)[RANGE_BYTES:]]
        self.all_parts = [self.parts] * count
        pool[: count * size] = value * count
        self.targets = [memoryview(pool)[i * size : (i + 1) * size] for i in range(count)]
        self.target, self.memory = self.targets[0], bytearray(size)
        self.rows = np.ones((count, *tensor.shape), tensor.dtype)
        self.tensors, self.out = list(self.rows), self.rows[0]
        self.offset, self.ranges, self.ttl = 1, [(1, RANGE_BYTES)] * count, 3600
        # The shim takes addresses.
        self.buffer_ptrs, self.sizes = [start + i * size for i in range(count)], [size] * count
        self.buffer_ptr = self.metadata_buffer_ptr = start
        self.size, self.metadata_size = size, RANGE_BYTES
        self.unregistered_ptr = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        self.all_buffer_ptrs = [[address] for address in self.buffer_ptrs]
        self.all_sizes, self.all_dst_offsets = [[size]] * count, [[0]] * count
        self.all_src_offsets = self.all_dst_offsets
        self.all_keys = [[key] for key in self.keys]
        self.nested_sizes, self.nested_offsets = [[[size]]] * count, [[[0]]] * count
        self.node, self.source, self.task_id, self.snapshot, self.path = (
            "n0",
            "n0",
            (0, 0),
            None,
            "",
        )
        self.what, self.config = "put", None


class Rival(NamedTuple):
    """The Valkey commands that do the job of a call."""

    name: str
    commands: Callable[[Data], list[Command]]
    is_batch: bool = False
    writes: bool = False


def _each(command: str, *arguments: Any, writes: bool = False) -> Rival:
    return Rival(
        f"{command} in a pipeline",
        lambda data: [(command, key, *arguments) for key in data.keys],
        True,
        writes,
    )


PING = Rival("PING", lambda d: [("PING",)])
INFO = Rival("INFO", lambda d: [("INFO",)])
CONNECT = Rival("connect, GET", lambda d: [("GET", d.key)])
GET = Rival("GET", lambda d: [("GET", d.key)])
GETRANGE = Rival("GETRANGE", lambda d: [("GETRANGE", d.key, d.offset, -1)])
SET = Rival("SET", lambda d: [("SET", d.key, d.value)], writes=True)
EXISTS = Rival("EXISTS", lambda d: [("EXISTS", d.key)])
TTL = Rival("PTTL", lambda d: [("PTTL", d.key)])
DEL = Rival("DEL", lambda d: [("DEL", d.key)], writes=True)
EXPIRE = Rival("EXPIRE", lambda d: [("EXPIRE", d.key, d.ttl)], writes=True)
MGET = Rival("MGET", lambda d: [("MGET", *d.keys)], True)
MSET = Rival("MSET", lambda d: [("MSET", *chain(*d.items.items()))], True, True)
MEXISTS = Rival("EXISTS", lambda d: [("EXISTS", *d.keys)], True)
MDEL = Rival("DEL", lambda d: [("DEL", *d.keys)], True, True)
LIST = Rival("KEYS", lambda d: [("KEYS", d.prefix + "*")], True)
LIST_GET = Rival("KEYS, MGET", lambda d: LIST.commands(d) + MGET.commands(d), True)
LIST_DEL = Rival("KEYS, DEL", lambda d: LIST.commands(d) + MDEL.commands(d), True, True)
PIN = Rival(
    "EXPIRE, PERSIST in a pipeline",
    lambda d: _each("EXPIRE", d.ttl).commands(d) + _each("PERSIST").commands(d),
    True,
    True,
)


class Case(NamedTuple):
    calls: str
    """The names of the calls that are timed together, in their order."""
    rival: Rival
    note: str = ""
    names: Mapping[str, str] = MappingProxyType({})
    """Maps a parameter with a default, or with another name, to its attribute of ``Data``."""
    options: Mapping[str, Any] = MappingProxyType({})
    keys: Literal["kept", "absent", "removed"] = "kept"
    """Says if the keys must be absent before the call, or if the call removes them."""
    value_bytes: int = 0
    """Replaces the usual size of a value."""
    count_of_keys: int = KEYS
    is_checked: bool = True
    """If True, a result such as None, False or a negative code is a failure."""
    is_once: bool = False
    """If True, a round makes the call only once."""


def _all(calls: str, rival: Rival, **more: Any) -> list[Case]:
    return [Case(call, rival, **more) for call in calls.split()]


CLIENT = [
    *_all("get get_into get_tensor", GET),
    Case("get", GET, "`within`", options={"within": 1}),
    Case("get", GET, "1 MiB", value_bytes=KIB * KIB),
    Case("get", GET, "1 MiB, `zero_copy`", options={"zero_copy": True}, value_bytes=KIB * KIB),
    Case("get_tensor", GET, "`out`", {"out": "out"}),
    Case("get_range", GETRANGE),
    *_all("put put_from put_tensor", SET),
    Case("exists", EXISTS),
    Case("ttl", TTL),
    Case("expire", EXPIRE, is_checked=False),
    Case("delete", DEL, keys="removed"),
    *_all("batch_get batch_get_into batch_get_tensor", MGET),
    Case("batch_get", MGET, "`zero_copy`", options={"zero_copy": True}),
    *_all("batch_get batch_get_tensor", MGET, note="1.5 KiB", value_bytes=1536),
    Case("batch_get_tensor", MGET, "1.5 KiB, `outs`", {"outs": "rows"}, value_bytes=1536),
    Case("batch_get_range", _each("GETRANGE", 1, RANGE_BYTES)),
    Case("batch_put", MSET),
    Case("batch_put", MSET, "256 B", value_bytes=256),
    Case("batch_put_from", MSET, names={"values": "all_parts"}),
    Case("batch_put_tensor", MSET, names={"items": "tensor_items"}),
    *_all("batch_exists match_prefix locate_prefix prefetch locate", MEXISTS),
    Case("reaches_directly", MEXISTS, is_checked=False),
    Case("batch_ttl", _each("PTTL")),
    Case("batch_expire", _each("EXPIRE", 3600, writes=True)),
    Case("pin unpin", PIN),
    Case("batch_delete", MDEL, keys="removed"),
    Case("scan_keys", LIST, "10 keys by prefix", {"prefix": "prefix"}, count_of_keys=10),
    Case("scan", LIST_GET, "10 keys by prefix", {"prefix": "prefix"}, count_of_keys=10),
    Case("delete_range", LIST_DEL, "10 keys by prefix", keys="removed", count_of_keys=10),
    Case("scan_keys", LIST, "by prefix", {"prefix": "prefix"}),
    Case("scan", LIST_GET, "by prefix", {"prefix": "prefix"}),
    Case("delete_range", LIST_DEL, "by prefix", keys="removed"),
    *_all("stats scrub", INFO),
    Case("drain", INFO, options={"draining": False}, is_checked=False),
    Case("rdma_metrics", PING, is_checked=False),
    Case("register_buffer unregister_buffer", PING, is_checked=False),
    Case("from_config get close", CONNECT, is_checked=False, is_once=True),
]

_PUTS = "put put_from put_from_with_metadata put_tensor pub_tensor put_tensor_from"
_BATCH_PUTS = "put_batch batch_put_from batch_put_from_multi_buffers batch_put_tensor"
_NESTED = {"all_sizes": "nested_sizes"}
_NESTED |= dict.fromkeys(["all_dst_offsets", "all_src_offsets"], "nested_offsets")
_NOWHERE = {"metadata_server": "P2PHANDSHAKE", "server_address": "", "protocol": "tcp"}
_NOWHERE |= dict.fromkeys(["device_name", "master_server_addr", "rdma_devices"], "")
_SETUP: dict[str, Any] = {"local_hostname": "localhost", "mem_pool_size": KIB * KIB, **_NOWHERE}
_SETUP |= dict.fromkeys(["global_segment_size", "local_buffer_size", "mount_segment_size"], 0)

SHIM = [
    *_all("get get_buffer get_into get_tensor get_tensor_into", GET),
    *_all("get_tensor_with_tp get_tensor_with_tp_into", GET),
    Case("get_tensor_into_cuda", GET, "into a host tensor", {"tensor": "out"}),
    *_all(f"{_PUTS} put_parts put_tensor_with_tp pub_tensor_with_tp", SET, keys="absent"),
    *_all("upsert upsert_parts upsert_from upsert_tensor upsert_pub_tensor", SET),
    Case("upsert_tensor_from", SET),
    *_all("is_exist probe_key get_size get_replica_desc why_miss", EXISTS),
    Case("remove", DEL, keys="removed"),
    *_all("get_batch batch_get_buffer batch_get_into batch_get_into_multi_buffers", MGET),
    *_all("batch_get_tensor batch_get_tensor_into batch_get_tensor_into_cuda", MGET),
    *_all("batch_get_tensor_with_tp batch_get_tensor_with_tp_into", MGET),
    Case("get_into_ranges", MGET, names=_NESTED),
    Case("prepare_get_into_ranges_snapshot get_into_ranges_from_snapshot", MGET, names=_NESTED),
    Case("batch_get_session_start batch_get_into_multi_buffer_ranges batch_get_session_end", MGET),
    *_all(f"{_BATCH_PUTS} batch_pub_tensor batch_put_tensor_from", MSET, keys="absent"),
    *_all("batch_put_tensor_with_tp batch_pub_tensor_with_tp", MSET, keys="absent"),
    *_all("upsert_batch put_batch_codes batch_upsert_from batch_upsert_tensor", MSET),
    *_all("batch_upsert_pub_tensor batch_upsert_tensor_from", MSET),
    Case(
        "batch_put_session_start batch_put_from_multi_buffer_ranges batch_put_session_end",
        MSET,
        keys="absent",
    ),
    Case("batch_put_session_start batch_put_session_revoke", MSET),
    *_all("batch_is_exist batch_probe_key", _each("EXISTS")),
    Case("batch_get_replica_desc", _each("STRLEN")),
    *_all("batch_remove batch_replica_clear", MDEL, keys="removed"),
    Case("remove_by_regex", LIST_DEL, keys="removed"),
    Case("remove_all", LIST_DEL, keys="removed", is_once=True),
    *_all("health_check get_hostname get_offload_rpc_read_count figures", PING),
    Case("unmount_local_disk_segment", PING),
    Case("register_buffer unregister_buffer", PING, names={"buffer_ptr": "unregistered_ptr"}),
    *_all("create_copy_task create_move_task query_task mount_segment", PING, is_checked=False),
    *(
        Case(calls, CONNECT, options=_SETUP, is_once=True)
        for calls in ("setup get close", "init_all get close")
    ),
    Case("setup_dummy alloc_from_mem_pool get close", CONNECT, options=_SETUP, is_once=True),
]

NODE_CALLS = "allocate_and_mount_segment", "unmount_and_free_segment", "unmount_segment"
"""These calls of the shim start or drain a node, which ``transfers/moves.py`` measures."""
