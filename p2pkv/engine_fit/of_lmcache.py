"""The LMCache APIs that the adapters depend on. List every newly used LMCache name here."""

from __future__ import annotations

from dataclasses import replace

from p2pkv.engine_fit.rules import ContainsOnly, FitRule, Implements, Uses

_SERVER = "lmcache.v1.distributed"
_OURS = "p2pkv.adapters.lmcache"
_FIELD = r"(?m)^    ([a-z]\w*): "
_NAME_OF_A_CHUNK = "model_name kv_rank object_group_id cache_salt chunk_hash"

_SECOND_LEVEL: list[FitRule] = [
    Implements(
        f"{_SERVER}.l2_adapters.base:L2AdapterInterface",
        by=f"{_OURS}.l2:P2PKVL2Adapter",
        own="why_miss",
        hooks_since={"get_memory_tags": (0, 5, 7), "submit_touch": (0, 5, 7)},
    ),
    Uses(
        f"{_SERVER}.l2_adapters.base:L2AdapterInterface",
        """__init__() _notify_keys_stored(keys, sizes) _notify_keys_accessed(keys)
        _notify_keys_deleted(keys, sizes)""",
    ),
    Uses(f"{_SERVER}.api:ObjectKey", _NAME_OF_A_CHUNK),
    # Reject unknown ObjectKey fields. The store key would omit them, so different chunks could
    # collide.
    ContainsOnly(
        f"{_SERVER}.api:ObjectKey", _FIELD, f"{_NAME_OF_A_CHUNK} identity extra_attributes"
    ),
    ContainsOnly(f"{_SERVER}.api:ObjectKeyIdentity", _FIELD, _NAME_OF_A_CHUNK, since=(0, 5, 7)),
    Uses(f"{_SERVER}.api", "MemoryTags(segment, residency)", since=(0, 5, 7)),
    Uses(f"{_SERVER}.api:MemorySegment", "STORAGE", since=(0, 5, 7)),
    Uses(f"{_SERVER}.api:MemoryResidency", "REMOTE", since=(0, 5, 7)),
    Uses(f"{_SERVER}.internal_api", "L2StoreResult(success, bytes_transferred)"),
    Uses(f"{_SERVER}.internal_api:L1MemoryDesc", "ptr size"),
    Uses("lmcache.v1.memory_management:MemoryObj", "get_size() data_ptr byte_array"),
    Uses(f"{_SERVER}.storage_manager:StorageManager", "reserve_write(keys, layout_desc)"),
    Uses("lmcache.v1.multiprocess.modules.management:ManagementModule", "get_experimental()"),
    Uses("lmcache.v1.platform", "create_event_notifier()"),
    Uses("lmcache.lmcache_native:Bitmap", "set(index)"),
]


def _in_process(package: str) -> list[FitRule]:
    """Returns the rules for the in-process engine, whose ``package`` depends on the version."""
    connectors = f"{package}.storage_backend.connector"
    return [
        Implements(
            f"{connectors}.base_connector:RemoteConnector",
            by=f"{_OURS}.connector:P2PKVConnector",
            own="why_miss figures",
        ),
        Uses(
            f"{connectors}.base_connector:RemoteConnector",
            """__init__(config, metadata) save_chunk_meta remote_metadata_bytes meta_shapes
            meta_dtypes meta_fmt reshape_partial_chunk(memory_obj, bytes_read)""",
        ),
        Implements(f"{connectors}:ConnectorAdapter", by=f"{_OURS}.connector:P2PKVConnectorAdapter"),
        Uses(f"{connectors}:ConnectorAdapter", "__init__(schema)"),
        Uses(f"{connectors}:ConnectorContext", "loop local_cpu_backend config metadata"),
        Uses(f"{package}.protocol", "RemoteMetadata(length, shapes, dtypes, fmt)"),
        Uses(f"{package}.protocol:RemoteMetadata", "serialize() deserialize(s)"),
        Uses(
            f"{package}.storage_backend.local_cpu_backend:LocalCPUBackend",
            "metadata allocate(shapes, dtypes, fmt, busy_loop=)",
        ),
    ]


_CONNECTOR: list[FitRule] = [
    *(replace(rule, before=(0, 5, 7)) for rule in _in_process("lmcache.v1")),
    *(replace(rule, since=(0, 5, 7)) for rule in _in_process("lmcache.inprocess.v1")),
    Uses("lmcache.utils:CacheEngineKey", "to_string() tags"),
    Uses(
        "lmcache.v1.memory_management:MemoryObj",
        """byte_array get_size() get_shapes() get_dtypes() get_memory_format() ref_count_up()
        ref_count_down()""",
    ),
]

RELIED_ON = {"P2PKVL2Adapter": _SECOND_LEVEL, "P2PKVConnector": _CONNECTOR}
