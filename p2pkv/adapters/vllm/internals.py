"""Read-only access to vLLM's internals, and the differences between supported vLLM versions.

The connector interface does not expose the model, does not report weight or LoRA updates, and calls
``reset_cache`` both for a sleep and when a user clears the cache. vLLM's EngineCore has all this
information. It creates the scheduler, which creates p2pkv's connector or offloading tier, so the
adapter finds the EngineCore on the call stack.

Only ``patches.py`` modifies vLLM's objects. ``p2pkv.engine_fit.of_vllm`` lists the vLLM names that
the compatibility check verifies.

The ``EngineCore`` is found by inspecting the call stack. Without one, the connector loads and saves
nothing, ``P2PKVTier`` shares blocks only if the option ``model`` is set, and the encoder connector
refuses to start. The log says so.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FrameType
from typing import Any, Self, TypeVar

T = TypeVar("T")

FULL_ATTENTION = ("FullAttentionSpec", "FullAttentionManager")
"""The base classes that identify full attention: the layer's spec class up to vLLM 0.34, and the
group's manager class since 0.35."""


def _caller(class_name: str) -> Any:
    """Returns the innermost object on the call stack that has this class, or None."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        caller = frame.f_locals.get("self")
        if any(base.__name__ == class_name for base in type(caller).__mro__):
            return caller
        frame = frame.f_back
    return None


class EngineCoreAccess:
    """vLLM's EngineCore. All calls come from the thread that runs the scheduler."""

    def __init__(self, core: Any) -> None:
        self._core = core
        self.config = core.vllm_config

    @classmethod
    def of_caller(cls) -> Self | None:
        """Returns the core that is constructing the caller, or None if there is none."""
        core = _caller("EngineCore")
        return None if core is None else cls(core)

    def ask_workers(self, function: Callable[..., T], *arguments: Any) -> list[T]:
        """Returns ``function(worker, *arguments)`` of each worker, which runs it between steps."""
        return list(self._core.model_executor.collective_rpc(function, args=arguments))

    @property
    def paused(self) -> bool:
        """Returns True while the weights may be half updated, or their memory released."""
        return bool(self._core.is_sleeping())

    @property
    def idle(self) -> bool:
        return not self._core.scheduler.get_num_unfinished_requests()

    @property
    def unreturned_steps(self) -> int:
        """Returns how many steps the workers have been sent, but whose outputs are unread."""
        return len(self._core.batch_queue or ())

    @property
    def can_wake(self) -> bool:
        """Returns False for an in-process engine, which runs steps only for its own requests."""
        return hasattr(self._core, "input_queue")

    def wake(self) -> None:
        """Makes the server's idle loop ask the connector for work. Any thread may call it."""
        from vllm.v1.engine import EngineCoreRequestType

        self._core.input_queue.put((EngineCoreRequestType.WAKEUP, None))

    def wake_after(self, seconds: float) -> None:
        """Wakes the server's idle loop after ``seconds``. Does nothing for an in-process engine."""
        if self.can_wake:
            timer = threading.Timer(seconds, self.wake)
            timer.daemon = True
            timer.start()

    def hash_blocks(self, request: Any) -> list[bytes]:
        """Computes the hashes of a request's full blocks that have no hash yet."""
        return list(self._core.request_block_hasher(request))

    def is_cached(self, block_hash: bytes) -> bool:
        """Returns True if vLLM's prefix cache has a block with this hash in any group of layers."""
        for number, group in enumerate(group_managers(self._core.scheduler.kv_cache_manager)):
            if group.block_pool.get_cached_block(block_hash, [number]):
                return True
        return False

    def has_encoded(self, request: Any, index: int) -> bool:
        """Returns True if the engine's own cache has the output for a medium of the request."""
        cached = self._core.scheduler.encoder_cache_manager.cached
        return request.mm_features[index].identifier in cached

    @property
    def connector(self) -> Any:
        """Returns the scheduler's outermost connector, once the scheduler has been created."""
        return self._core.scheduler.connector

    @property
    def cache_manager(self) -> Any:
        """Returns the scheduler's KVCacheManager, once the scheduler has been created."""
        return self._core.scheduler.kv_cache_manager

    @property
    def defers_frees(self) -> bool:
        """Returns True if a request's blocks get no new owner while one of its steps may run."""
        return bool(self._core.scheduler.defer_block_free)


# -- Other objects that are not part of a connector's interface.


def started_ns(config: Any) -> int | None:
    """Returns the wall-clock time at which a VllmConfig was created, or None.

    vLLM's default ``instance_id`` is that timestamp, to which it appends the data-parallel rank.
    """
    digits = config.instance_id.partition("_")[0]
    return int(digits) if digits.isdecimal() else None


def model_layers(config: Any) -> Mapping[str, Any]:
    """Returns the model's layers in vLLM's forward context, such as attention layers, by name."""
    layers: Mapping[str, Any] = config.compilation_config.static_forward_context
    return layers


def models_of_calling_worker() -> list[Any]:
    """Returns the worker's target model and draft model, with None for one that it lacks."""
    worker = _caller("WorkerBase")
    return [getattr(worker, name, lambda: None)() for name in ("get_model", "get_draft_model")]


def runner_of_calling_worker() -> Any:
    return _caller("WorkerBase").model_runner


def attention_projections(model: Any) -> Iterator[tuple[Any, Any]]:
    """Yields the attention layer and the QKV projection of each module that has one of each."""
    from vllm.model_executor.layers.attention.attention import Attention
    from vllm.model_executor.layers.linear import QKVParallelLinear

    for parent in model.modules():
        # With LoRA enabled, vLLM wraps each linear layer.
        children = [getattr(child, "base_layer", child) for child in parent.children()]
        layers = [child for child in children if isinstance(child, Attention)]
        projections = [child for child in children if isinstance(child, QKVParallelLinear)]
        if len(layers) == len(projections) == 1:
            yield layers[0], projections[0]


def is_recurrent(layer: Any) -> bool:
    return isinstance(getattr(layer, "kv_cache", None), tuple)


def cached_numbers(layer: Any, cache: Any) -> list[tuple[Any, Any]]:
    """Returns the tensors of a layer's KV cache, each with the real dtype of its elements.

    ``cache.dtype`` is not enough, since vLLM keeps float8 and recurrent states in byte tensors.
    """
    import torch
    from vllm.platforms import current_platform

    # Every engine imports this module, but only those with p2pkv may need the native library.
    from p2pkv.adapters.vllm import packed_formats

    if is_recurrent(layer):
        return [(state, state.dtype) for state in layer.kv_cache]
    name = getattr(layer, "kv_cache_dtype", "") if cache.dtype == torch.uint8 else ""
    if name in ("fp8", "fp8_e4m3"):
        return [(cache, current_platform.fp8_dtype())]
    if name == "fp8_e5m2":
        is_amds = current_platform.fp8_dtype() == torch.float8_e4m3fnuz
        return [(cache, torch.float8_e5m2fnuz if is_amds else torch.float8_e5m2)]
    packed = packed_formats.of(layer, cache) if cache.dtype == torch.uint8 else None
    return [(cache, packed or cache.dtype)]


def cache_formats(worker: Any) -> list[str]:
    """Runs in a worker, and returns the names of the torch dtypes in its KV cache."""
    import torch

    formats: set[Any] = set()
    for layer in model_layers(worker.vllm_config).values():
        cache = getattr(layer, "kv_cache", None)
        if cache is not None and len(cache):
            for tensor, dtype in cached_numbers(layer, cache):
                formats.add(dtype if isinstance(dtype, torch.dtype) else tensor.dtype)
    return [str(dtype).removeprefix("torch.") for dtype in formats]


def backend_name(config: Any, name: str) -> str:
    """Returns the name of a layer's attention backend."""
    layer = model_layers(config).get(name)
    return str(layer.get_attn_backend().get_name()) if layer is not None else ""


def draft_model(config: Any) -> Any:
    """Returns the ModelConfig of speculative decoding's draft model, or None."""
    drafts = config.speculative_config
    model = drafts and drafts.draft_model_config
    return model if model and model is not drafts.target_model_config else None


def draft_layers(config: Any) -> int:
    """Returns how many layers the draft model has, or 0."""
    model = draft_model(config)
    return int(model.get_total_num_hidden_layers()) if model else 0


def offloads_to_own_memory(transfer: Any) -> bool:
    """Returns True if a member of a MultiConnector, given by its JSON, keeps blocks only in the
    engine's own host memory."""
    extra = transfer.get("kv_connector_extra_config") or {}
    return bool(
        transfer.get("kv_connector") == "OffloadingConnector"
        and extra.get("spec_name", "CPUOffloadingSpec") == "CPUOffloadingSpec"
    )


def group_managers(manager: Any) -> Sequence[Any]:
    """Returns the manager of each group of layers in a KVCacheManager."""
    managers: Sequence[Any] = manager.coordinator.single_type_managers
    return managers


def window_managers(manager: Any) -> list[Any]:
    """Returns the managers of the groups with sliding windows or chunked attention."""
    from vllm.v1.core import single_type_kv_cache_manager as managers

    kinds = managers.SlidingWindowManager, managers.ChunkedLocalAttentionManager
    return [group for group in group_managers(manager) if isinstance(group, kinds)]


def output_states(manager: Any, request: Any) -> list[tuple[int, int, int]]:
    """Returns the recurrent states that vLLM is about to cache at a finishing request's last block
    boundary, each as (group, block, tokens). It does so from version 0.36 on."""
    states, name = [], request.request_id
    for number, group in enumerate(group_managers(manager)):
        if getattr(group, "keep_decode_resume_state", False):
            tokens = max(0, request.num_computed_tokens - request.num_in_flight_tokens)
            at = group._decode_resume_block_idx(name, tokens, request.num_prompt_tokens)
            if at is None or at >= len(table := group.req_to_blocks.get(name, ())):
                return []
            states.append((number, table[at].block_id, (at + 1) * group.block_size))
    return states


def is_running(request: Any) -> bool:
    """Returns True if a request is in vLLM's running batch, and waits for no load or input."""
    return bool(request.status.name == "RUNNING")


def queued_events(pool: Any) -> Sequence[Any]:
    """Returns the KV events of a block pool that vLLM has yet to publish."""
    events: Sequence[Any] = pool.kv_event_queue
    return events


# -- What differs between versions. Each function looks at vLLM's objects and not at a version
# number, so a build between two releases is served too.


def announces_sleep() -> bool:
    """Returns True if vLLM notifies a connector before it releases the cache's memory (0.33)."""
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

    return hasattr(KVConnectorBase_V1, "unregister_kv_caches")


def is_draft(layer: Any) -> bool:
    """Returns True if vLLM has marked a layer as the draft model's. Older versions mark none."""
    return bool(getattr(layer, "is_draft_layer", False))


def skips_loads(request: Any) -> bool:
    """Returns True if a request must not load from a connector. vLLM 0.34 renamed this flag."""
    before = getattr(request, "skip_reading_prefix_cache", False)
    return bool(getattr(request, "skip_reading_external_kv", before))


def loading_members(multi: Any, request: str) -> Sequence[int]:
    """Returns the indices of the members of a MultiConnector that it has chosen to load a request.

    Later versions can divide a load among several.
    """
    if getattr(multi, "_range_load", False):
        plan = multi._load_plans.get(request)
        return plan.connector_indices if plan else ()
    chosen = getattr(multi, "_requests_to_connector", {}).get(request)
    return () if chosen is None else (chosen,)


def layer_specs(group: Any) -> dict[str, Any]:
    """Returns the KVCacheSpec of each layer in a group."""
    if hasattr(group, "kv_cache_specs"):  # since 0.35
        return dict(group.kv_cache_specs)
    by_layer = getattr(group.kv_cache_spec, "kv_cache_specs", {})
    return {name: by_layer.get(name, group.kv_cache_spec) for name in group.layer_names}


def is_scratch(group: Any) -> bool:
    """Returns True if vLLM leaves a group out of its prefix cache, so that no hit needs it."""
    owner = group if hasattr(group, "prefix_cacheable") else group.kv_cache_spec  # since 0.35
    return not owner.prefix_cacheable


def kind_names(group: Any) -> set[str]:
    """Returns vLLM's names for the kinds of layers in a group. All full attention has one name."""
    manager = getattr(group, "manager_cls", None)
    if manager:
        kinds = {manager}
    else:  # Use the group's spec, since a pipeline stage may have none of its layers.
        whole = group.kv_cache_spec
        kinds = set(map(type, getattr(whole, "kv_cache_specs", {"": whole}).values()))
    names = set()
    for kind in kinds:
        if any(base.__name__ in FULL_ATTENTION for base in kind.__mro__):
            names.add("FullAttention")
        else:
            names.add(kind.__name__.removesuffix("Spec").removesuffix("Manager"))
    return names


def misnames_states(manager: Any) -> bool:
    """Returns True if a group's manager can cache a recurrent state under a later token's hash.

    Before vLLM 0.35, this happens when a step resumes from a hit inside a block and also keeps an
    intermediate state (a prefill checkpoint).
    """
    return bool(
        getattr(manager, "has_prefill_checkpoint_blocks", False)
        and manager.cache_hit_alignment_tokens < manager.block_size
        and not tracks_mid_block_states(manager)
    )


def tracks_mid_block_states(manager: Any) -> bool:
    """Returns True if a group's manager knows which blocks hold a state from before their end.

    A step that starts inside a block and crosses its end leaves its initial state there. Since vLLM
    0.35, such a block is neither hashed nor offered to connectors. A state that is offered for that
    block's end is then a checkpoint, which the step has written.
    """
    return hasattr(manager, "_mid_block_states")


def event_fields(pool: Any, request: Any, ends: range) -> dict[str, Any]:
    """Returns the extra BlockStored fields of vLLM 0.33, for blocks ending at positions ``ends``.

    With EAGLE or MTP, a block's hash also covers the lookahead tokens that follow the block.
    """
    if not (ahead := getattr(pool, "num_hash_lookahead_tokens", 0)):
        return {}
    return {"lookahead_token_ids": [request.all_token_ids[end : end + ahead] for end in ends]}


def extra_hash_keys(pool: Any, request: Any, start: int, end: int, medium: int) -> tuple[Any, int]:
    """Returns a block's hash inputs other than tokens, and the next multimodal item's index."""
    from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys

    generate = getattr(pool, "generate_event_extra_keys", generate_block_hash_extra_keys)
    keys, medium = generate(request, start, end, medium)
    return keys, medium


def tier_request_context() -> Any:
    """Returns the default context with which a tier responds to a new request."""
    from vllm.v1.kv_offload import base
    from vllm.v1.kv_offload.tiering import base as tiering

    return getattr(tiering, "SecondaryTierRequestContext", base.RequestOffloadingContext)()


def tier_parent(memory: memoryview | None) -> Any:
    """Returns what a tier's base class takes for vLLM's host memory: a ParentContext since 0.36."""
    from vllm.v1.kv_offload.tiering import base as tiering

    if not hasattr(tiering, "ParentContext"):
        return memory
    return tiering.ParentContext(lock=threading.Lock(), kv_view=memory)


def claim_rows(load: Any) -> bool:
    """Allocates a tier load's destination rows in host memory, and returns True on success. Before
    vLLM 0.36, they are already allocated."""
    return not hasattr(load, "materialize") or bool(load.materialize())


def tier_arguments(options: dict[str, Any]) -> dict[str, Any]:
    """Pops and returns the options that belong to the tier's base class (since vLLM 0.35)."""
    from vllm.v1.kv_offload.tiering.base import SecondaryTierManager

    known = hasattr(SecondaryTierManager, "access_mode") and "access_mode" in options
    return {"access_mode": options.pop("access_mode")} if known else {}
