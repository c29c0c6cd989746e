"""Access to SGLang's internals beyond the storage interface, including version differences.

The storage interface identifies pages by their hashes, and the model by its name. A backend does
not learn which weights are loaded, when they change, or which request a page belongs to. However,
the scheduler creates the backend, so the backend finds the scheduler on the call stack and
monkey-patches a few methods of that instance and of its radix cache. ``p2pkv.engine_fit.of_sglang``
lists the SGLang names that the compatibility check verifies.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, NamedTuple, Protocol

from p2pkv.adapters.fingerprint import checkpoints, companions
from p2pkv.adapters.fingerprint.loaders import WeightsSource
from p2pkv.adapters.sglang import draining, hit_length, offloads, own_pages, positions
from p2pkv.adapters.sglang.host_pool import HostPoolSizes
from p2pkv.adapters.sglang.launches import Launches
from p2pkv.adapters.sglang.ranks import HeadShare, Parallelism, common_share
from p2pkv.adapters.sglang.waiting_queue import WaitingQueue
from p2pkv.adapters.sglang.wrapping import follow, precede
from p2pkv.engine_fit.of_sglang import FIELDS_THAT_KEEP_OUT

SCHEDULER_MODULE = "sglang.srt.managers.scheduler"
TOUCHES_WEIGHTS = re.compile("Weight|MemoryOccupation").search
"""Matches the classes of the control requests that may change the weights or their memory."""
WRITES_WEIGHTS = re.compile("^UpdateWeights?From|^(?!End).*WeightUpdate").search
"""Matches the control requests that load new weights, or let a trainer write them."""
SWITCHES_ROLE = "PdRoleSwitchReqInput"
"""The class of the control request that turns a prefill engine into a decode engine, or back."""

SAFETENSORS = ("*.safetensors",)
FILES_OF_LOADERS = {
    "auto": ("*.safetensors", "*.bin", "*.pt"),
    "safetensors": SAFETENSORS,
    "fastsafetensors": SAFETENSORS,
    "instanttensor": SAFETENSORS,
    "runai_streamer": SAFETENSORS,
    "sharded_state": SAFETENSORS,
    "layered": SAFETENSORS,
    "bitsandbytes": SAFETENSORS,
    "flash_rl": SAFETENSORS,
    "mistral": ("consolidated*.safetensors",),
    "pt": ("*.pt",),
    "gguf": ("*.gguf",),
}
"""The files that each ``--load-format`` reads. Any other loader has its weights from elsewhere."""


Guard = Callable[[Callable[..., None]], Callable[..., None]]
"""A decorator that reports a function's exceptions instead of raising them."""


# -- the configuration of a storage backend


def is_replicated(config: Any) -> bool:
    """Returns True if all tensor-parallel ranks have the same pages.

    Since SGLang 1.0, ``is_mla_model`` does not imply this: some layers may be sharded.
    """
    return bool(getattr(config, "is_rank_replicated", config.is_mla_model))


def cache_dtype(config: Any) -> str:
    """Returns the type of the cache's elements, which 1.0 appends to the model's name, or ''."""
    found = re.search(r"-dtype_(\w+)$", config.model_name or "")
    return found[1] if found else ""


def unsupported_option(config: Any) -> str:
    """Returns an option of 1.0 under which pages are split in a way that our keys do not encode."""
    if getattr(config, "kv_sharded_store", False):
        return "--enable-kv-cache-sharding"
    if getattr(config, "unified_suffixes", None) or getattr(config, "unified_pool_plans", None):
        return "--hicache-storage-key-scheme unified"
    return ""


def wanted(transfer: Any) -> hit_length.WantedPool:
    """Returns which pages of its pool a PoolTransfer needs. ``block_pages`` is new in 1.0."""
    policy, block = str(transfer.hit_policy.value), getattr(transfer, "block_pages", 1)
    return hit_length.WantedPool(str(transfer.name), policy, len(transfer.keys or ()), block)


def prefix_of(pages: Sequence[str], extra_info: Any, transfer: Any = None) -> Sequence[str] | None:
    """Returns the page hashes that precede ``pages``, or None if their position is unknown.

    SGLang passes no prefix for a decode engine's offloads. For a pool with one page per block of
    several pages, its prefix does not match and is ignored. For a sliding window, its prefix may
    overlap ``pages``, and is trimmed.
    """
    prefix: Sequence[str] | None = getattr(extra_info, "prefix_keys", None)
    if prefix is None or transfer is None or not pages:
        return prefix
    if wanted(transfer).policy not in (hit_length.ALL_PAGES, hit_length.TRAILING_PAGES):
        return None
    tail = prefix[-2 * len(pages) :]
    return prefix[: tail.index(pages[0]) - len(tail)] if pages[0] in tail else prefix


def complete_prefixes(tree_cache: Any) -> None:
    """Patches SGLang so that a lookup's prefix includes every page before the queried pages.

    SGLang's own prefix covers only the ancestors of the last matched radix tree node, and omits
    that node's pages. ``positions`` corrects the prefixes of saves.
    """
    if not hasattr(tree_cache, "get_prefix_hash_values"):  # This cache makes no lookups.
        return
    of_ancestors, of_node = tree_cache.get_prefix_hash_values, tree_cache.tree_core.get_hash_values

    def whole(*arguments: Any, **keywords: Any) -> list[str]:
        node = [*arguments, *keywords.values()][0]
        prefix, own = list(of_ancestors(*arguments, **keywords)), list(of_node(node))
        return prefix if prefix[-1:] == own[-1:] else prefix + own

    tree_cache.get_prefix_hash_values = whole


def lets_every_rank_save(storage_base: type) -> bool:
    """Returns True if a backend can make every rank of an MLA model save (since SGLang 1.0)."""
    return hasattr(storage_base, "rank_keyed_mha_drafts")


def has_some_layers(pool: Any) -> bool:
    """Returns True if this host pool's layers are split among the context-parallel ranks."""
    return any(getattr(pool, name, False) for name in ("_layer_shard_enabled", "_layer_sharded"))


# -- the engine


def server_arguments() -> dict[str, Any]:
    """Returns the arguments as SGLang has resolved them, named like ``model.kv_cache_dtype``."""
    context = import_module("sglang.srt.runtime_context").get_context()
    namespace_of = import_module("sglang.srt.arg_groups.arg_utils").namespace_of
    groups = namespace_of(type(context.server_args))
    resolved = context.resolved_server_args_dict()
    return {f"{groups.get(name, 'other')}.{name}": value for name, value in resolved.items()}


def ranks_per_host(arguments: Mapping[str, Any]) -> int:
    """Returns how many consecutive tensor-parallel ranks SGLang starts on each host."""
    hosts_of_stage = max(1, arguments["parallel.nnodes"] // arguments["parallel.pp_size"])
    return max(1, int(arguments["parallel.tp_size"] // hosts_of_stage))


def is_first_rank() -> bool:
    """Returns True for one rank of a pipeline stage. A backend's own ``tp_rank`` does not tell,
    since it restarts from 0 in each attention DP group."""
    return bool(import_module("sglang.srt.runtime_context").get_parallel().tp_rank == 0)


def parallelism(arguments: Mapping[str, Any], models: Sequence[Model]) -> Parallelism:
    """Determines which ranks hold identical pages. If ``models`` is empty, all ranks are assumed to
    have different KV heads."""
    divide = ("enable_dsa_cache_layer_split", "cp_kv_layout")
    contexts_differ = any(arguments.get(f"parallel.{name}") for name in divide)
    # With the first option, each rank has its own scales. With the second option, a rank has only
    # some of its heads during decode.
    are_own = ("model.quantization_param_path", "parallel.enable_cp_decode_attn_tp")
    has_peers = models and arguments["parallel.tp_size"] > 1
    if not has_peers or contexts_differ or any(map(arguments.get, are_own)):
        return Parallelism(contexts_differ=contexts_differ)
    ranks = import_module("sglang.srt.runtime_context").get_parallel().attn_tp_size
    heads = common_share(share for model in models for share in model.head_shares())
    replicated = {each for model in models for each in _indexers_are_replicated(model.module)}
    return Parallelism(heads, ranks, indexers_are_replicated=replicated == {True})


def package() -> ModuleType:
    return import_module("sglang")


def version() -> str:
    return str(package().__version__)


def started_ns() -> int:
    """Returns the wall-clock time at which this process began."""
    return int(import_module("psutil").Process().create_time() * 1e9)


class Model(NamedTuple):
    """A model that the engine runs: its target, or a draft."""

    runner: Any

    @property
    def module(self) -> Any:
        return self.runner.model

    @property
    def facts(self) -> dict[str, Any]:
        """Returns the model's resolved configuration and KV cache dtype, for the fingerprint."""
        return {"config": self.runner.model_config, "cache_dtype": self.runner.kv_cache_dtype}

    def head_shares(self) -> Iterator[HeadShare | None]:
        """Yields how each layer with a cache divides its heads, or None if that is not certain."""
        attention = import_module("sglang.srt.layers.radix_attention").RadixAttention
        for layer in self.module.modules():
            for part in layer.children():
                if isinstance(part, attention):
                    yield _head_share(getattr(layer, "qkv_proj", None), part.tp_k_head_num)

    def folder(self) -> Path:
        """Returns where the model's files are. Raises UnknownWeights."""
        config = self.runner.model_config
        if Path(config.model_path).exists():
            return Path(config.model_path)
        revision = getattr(config.hf_config, "_commit_hash", None) or config.revision
        downloads = self.runner.load_config.download_dir
        return checkpoints.hub_snapshot(config.model_path, revision, downloads)

    def companions(self, *, code: bool) -> dict[str, str]:
        """Returns the digests of the model's other files. See ``companions.of_model``."""
        config = self.runner.model_config

        def find_folder() -> Path:
            with suppress(checkpoints.UnknownWeights):
                return self.folder()
            # Only the weights go to ``download_dir``.
            revision = getattr(config.hf_config, "_commit_hash", None) or config.revision
            return checkpoints.hub_snapshot(config.model_path, revision)

        return companions.of_model(find_folder, code=code, since_ns=self._unchanged_since_ns())

    def _unchanged_since_ns(self) -> int | None:
        """Returns the launch time, or None if the files may be downloaded after that."""
        config = self.runner.model_config
        is_remote = getattr(config, "model_weights", None) or not Path(config.model_path).exists()
        return None if is_remote else started_ns()

    def file_formats(self) -> tuple[str, ...]:
        """Returns the patterns of the files that its loader reads. Raises UnknownWeights."""
        loader = self.runner.load_config.load_format
        loader = getattr(loader, "value", loader)
        if loader not in FILES_OF_LOADERS:
            raise checkpoints.UnknownWeights(
                f"the loader {loader!r} reads no files that p2pkv knows"
            )
        return FILES_OF_LOADERS[loader]

    def source(self) -> WeightsSource:
        """Returns where the model has loaded from at the start. Raises UnknownWeights."""
        if getattr(self.module, "secondary_weights", None):
            raise checkpoints.UnknownWeights("the model loads a second checkpoint")
        formats = getattr(self.module, "allow_patterns_overrides", None) or self.file_formats()
        # Skip the modification check for a Hugging Face snapshot. It is immutable, but may be
        # downloaded after the process has started.
        is_local = Path(self.runner.model_config.model_path).exists()
        return WeightsSource(self.folder(), formats, started_ns() if is_local else None)


def _indexers_are_replicated(model: Any) -> Iterator[bool]:
    """Yields for each sparse indexer whether all attention ranks are known to cache the same keys.

    In SGLang 0.5.23 and 1.0.1, each rank of these two models projects every token with the whole
    key weights, and normalizes the key with replicated weights:

    * MiniMax M3 splits only the indexer's query heads. Its ``indexer_cp`` splits the reads of the
      cache, but not the writes.
    * Qwen3.8-Flash-Next replicates the whole projection. Its ``tp_shard`` splits only the queries.
    """
    linear = import_module("sglang.srt.layers.linear")
    for layer in model.modules():
        if (projection := getattr(layer, "index_qkv_proj", None)) is not None:
            projection = _plain_qkv(projection)
            has_one_head = projection is not None and projection.total_num_kv_heads == 1
            yield has_one_head and type(layer).__name__ == "MiniMaxM3Attention"
        elif (indexer := getattr(layer, "indexer", None)) is not None:
            is_whole = type(getattr(indexer, "index_qk_proj", None)) is linear.ReplicatedLinear
            yield is_whole and type(indexer).__name__ == "QSAIndexer"


def _plain_qkv(projection: Any) -> Any:
    """Returns the projection if SGLang's usual rule gives each rank its heads, or else None."""
    projection = getattr(projection, "base_layer", projection)  # A LoRA's layer wraps it.
    is_known = type(projection) is import_module("sglang.srt.layers.linear").QKVParallelLinear
    return projection if is_known and not projection.use_presharded_weights else None


def _head_share(projection: Any, heads: int) -> HeadShare | None:
    projection = _plain_qkv(projection)
    if projection is None or projection.num_kv_heads != heads:
        return None
    if (group := projection.kv_tp_group) is None:
        return HeadShare(1, 1)
    # Qwen3.5 and its successors wrap the group, which has an effect only with ``--dcp-size``.
    if getattr(group, "replica_size", None) == 1:
        group = group.group
    size, ranks = group.world_size, list(getattr(group, "ranks", [-1]))
    first = ranks[0] // size * size
    is_plain = ranks == list(range(first, first + size)) and first >= 0
    return HeadShare(size, projection.num_kv_head_replicas) if is_plain else None


class SchedulerObserver(Protocol):
    """Receives the scheduler's events, on the scheduler's thread. No method may raise."""

    def update_begins(self, writes: bool) -> None: ...
    def update_ends(self) -> None: ...
    def suspend(self, is_suspended: bool) -> None: ...
    def flushed(self) -> None: ...
    def flush_rejected(self) -> None: ...
    def receives(self, media: NewMedia) -> None: ...
    def admits(self, request: SGLangRequest) -> None: ...
    def has_matched(self, request: SGLangRequest) -> None: ...
    def runs(self, requests: Sequence[Any]) -> None: ...


class Scheduler:
    """The scheduler of this process, which may still be within its ``__init__``."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self.queue = WaitingQueue(scheduler)
        self.launches = Launches(scheduler)
        self.switches_role = False
        """True while the engine changes its role, for which SGLang clears its storage backend."""
        self._lacks_flush = False
        """True if the present control request has asked for a flush that has not happened."""

    @property
    def is_serving(self) -> bool:
        """Returns False if the caller is within the scheduler's ``__init__``."""
        return all(frame.f_code.co_name != "__init__" for frame in _scheduler_frames())

    @property
    def steps(self) -> int:
        """Returns the number of batches that the engine has run."""
        return int(getattr(self._scheduler, "forward_ct", 0))

    @property
    def is_amid_update(self) -> bool:
        """Returns True while a trainer may write to the weights, or their memory is released."""
        updater = self._scheduler.weight_updater
        return updater._session is not None or "weights" in updater.offload_tags

    @property
    def has_states(self) -> bool:
        """Returns True if the model has recurrent layers."""
        pool = self._scheduler.tp_worker.model_runner.req_to_token_pool
        return getattr(pool, "mamba_pool", None) is not None

    @property
    def is_decoding(self) -> bool:
        """Returns True if the engine gets its prompts' pages from prefill engines."""
        return bool(self._scheduler.disaggregation_mode.name == "DECODE")

    def decline_offloads(self, *, warns: bool) -> None:
        offloads.decline(self._scheduler, warns=warns)

    @property
    def passes_prefixes(self) -> bool:
        """Returns ``hicache_storage_pass_prefix_keys``, which SGLang hides from the backend's
        options."""
        tree_cache = getattr(self._scheduler, "tree_cache", None)
        return bool(getattr(tree_cache, "hicache_storage_pass_prefix_keys", False))

    @property
    def lacks_host_cache(self) -> bool:
        """Returns True if pages only pass through host memory, in the mode ``buffer_only``."""
        return getattr(self._scheduler.tree_cache, "buffer_pipeline", None) is not None

    def host_pool(self) -> HostPoolSizes | None:
        """Returns the host pool's sizes, or None for a decode engine, whose pool has other uses."""
        scheduler = self._scheduler
        if self.is_decoding:
            return None
        controller = scheduler.tree_cache.cache_controller
        return HostPoolSizes(
            size=controller.mem_pool_host.size,
            loads=controller.prefetch_capacity_limit,
            gpu_size=scheduler.max_total_num_tokens,
            context=scheduler.model_config.context_len,
            chunk=scheduler.chunked_prefill_size or scheduler.max_total_num_tokens,
            is_buffer=self.lacks_host_cache,
            has_attention_dp=server_arguments()["parallel.attn_dp_size"] > 1,
        )

    def models(self) -> list[Model]:
        """Returns the target model, and then the drafts."""
        workers = filter(None, (self._scheduler.tp_worker, self._scheduler.draft_worker))
        models: list[Model] = []
        for worker in workers:
            models += [Model(runner) for _, runner in worker.weight_update_runners()]
        return models

    def forget_encoded_media(self) -> None:
        """Clears the vision encoder's cache, which SGLang 0.5.23 keeps through a flush or an
        update.
        """
        encoded = import_module("sglang.srt.managers.mm_schedule").embedding_cache
        if encoded is not None:
            encoded.clear()

    def _forget_stored_pages(self) -> None:
        """Clears SGLang's record of stored pages, so that they are saved again under new
        weights."""
        if self.lacks_host_cache:
            self._scheduler.tree_cache.storage_existence_cache.clear()

    def observe(self, observer: SchedulerObserver, failed: Callable[[Exception], None]) -> None:
        """Sends all future events to the observer. Errors go to ``failed``."""

        def guarded(call: Callable[..., None]) -> Callable[..., None]:
            def run(*arguments: Any) -> None:
                try:
                    call(*arguments)
                except Exception as error:
                    failed(error)

            return run

        wrap_all = partial(guarded(self._wrap_all), observer, guarded)
        if hasattr(self._scheduler, "_request_dispatcher"):
            wrap_all()
        else:  # The radix cache and the dispatcher are created after the backend.
            follow(self._scheduler, "init_request_dispatcher", lambda _: wrap_all())

    def _wrap_all(self, observer: SchedulerObserver, guarded: Guard) -> None:
        """Installs the monkey patches on the scheduler and its radix cache.

        The wrappers forward any arguments and raise no errors of their own, so the engine keeps
        serving if SGLang's internals have changed.
        """
        scheduler, queue = self._scheduler, self.queue
        dispatch, prefetch = scheduler._request_dispatcher, scheduler._prefetch_kvcache

        def dispatch_and_notify(message: Any, *arguments: Any, **keywords: Any) -> Any:
            kind = type(message).__name__
            self.switches_role = kind == SWITCHES_ROLE
            if is_update := TOUCHES_WEIGHTS(kind):
                observer.update_begins(bool(WRITES_WEIGHTS(kind)))
            if queue.is_wanted and draining.flushes(message):
                draining.drain(scheduler, queue.forget_lookup, observer.suspend)
            self._lacks_flush = kind == draining.FLUSH_REQUEST
            output = dispatch(message, *arguments, **keywords)
            if is_update:
                observer.update_ends()
            if self._lacks_flush:
                observer.flush_rejected()
            return output

        def ask_for_flush(_: Sequence[Any]) -> None:
            self._lacks_flush = True

        def flushed(_: Sequence[Any]) -> None:
            self._lacks_flush = False
            observer.flushed()

        @guarded
        def admit(request: Any) -> None:
            if not hasattr(request, "p2pkv_admitted"):  # A retracted request is queued again.
                request.p2pkv_admitted = True
                observer.admits(SGLangRequest(request, scheduler))

        def join(request: Any) -> None:
            admit(request)
            queue.joins(request)

        def prefetch_and_notify(*arguments: Any, **keywords: Any) -> Any:
            request = [*arguments, *keywords.values()][0]
            admit(request)
            if queue.defers(request):
                return None
            result = prefetch(*arguments, **keywords)
            queue.has_matched(request)
            observer.has_matched(SGLangRequest(request, scheduler))
            return result

        @guarded
        def receive(arguments: Sequence[Any]) -> None:
            message, _, inputs = arguments
            observer.receives(NewMedia(message, inputs, scheduler))

        @guarded
        def run(arguments: Sequence[Any]) -> None:
            if (batch := arguments[0]).forward_mode.is_extend():
                observer.runs(batch.reqs)

        scheduler._request_dispatcher = dispatch_and_notify
        precede(scheduler.weight_updater, "flush_cache", ask_for_flush)
        follow(scheduler.tree_cache, "reset", flushed)
        follow(scheduler.tree_cache, "reset", guarded(lambda _: self._forget_stored_pages()))
        complete_prefixes(scheduler.tree_cache)
        precede(scheduler, "_try_apply_padded_mm_input_ids", receive)
        precede(scheduler, "_add_request_to_queue", lambda arguments: join(arguments[0]))
        scheduler._prefetch_kvcache = prefetch_and_notify
        if hasattr(scheduler, "run_batch"):
            precede(scheduler, "run_batch", run)
        queue.install()
        self.launches.install()
        positions.correct_save_prefixes(scheduler.tree_cache)


def scheduler_on_stack() -> Any:
    """Returns the scheduler that is creating a backend, or None in a standalone program.

    Raises LookupError if the caller is an engine, and its scheduler is not among the callers.
    """
    frames = list(_scheduler_frames())
    for frame in frames:
        if hasattr(found := frame.f_locals.get("self"), "tp_worker"):
            return found
    if frames:
        raise LookupError(SCHEDULER_MODULE)
    return None


def _scheduler_frames() -> Iterator[FrameType]:
    callers = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return (frame for frame in callers if frame.f_globals.get("__name__") == SCHEDULER_MODULE)


# -- requests


class NewMedia(NamedTuple):
    """A request's multimodal items, just before SGLang encodes their hashes as placeholder
    tokens."""

    message: Any
    inputs: Any
    scheduler: Any

    def name_by(self, identity_of: Callable[[Any], bytes | None]) -> None:
        """Sets ``identity_of(item)`` as the identity of each item that has none.

        It does nothing if SGLang can no longer regenerate the placeholder tokens. Existing
        identities are kept, since SGLang derives them only from content. Since 1.0, every item has
        one.
        """
        unnamed = [item for item in self.inputs.mm_items if item.identity is None]
        if not unnamed:
            return
        if self.inputs.padded_input_ids is not None and not self.scheduler.pad_input_ids_func:
            return
        if not {item.pad_value for item in unnamed}.isdisjoint(self.message.input_ids or ()):
            return
        identities = list(map(identity_of, unnamed))
        if None in identities:
            return
        for item, identity in zip(unnamed, identities, strict=True):
            item.set_identity(identity)
        # The message goes on to the next stage of a pipeline, with the same items.
        self.inputs.padded_input_ids = self.message.mm_inputs.padded_input_ids = None


class SGLangRequest:
    """Wraps an SGLang request, whose page hashes cover its ``extra_key``, ``cache_salt`` and
    tokens.

    The ``extra_key`` may be changed until the request's first lookup in the radix cache.
    """

    def __init__(self, request: Any, scheduler: Any) -> None:
        self._request = request
        self._scheduler = scheduler

    @property
    def key(self) -> str:
        return self._request.extra_key or ""

    @property
    def lora_id(self) -> str | None:
        """Returns its LoRA's identifier in the key: a random id, or a hash of name and path."""
        return self._request.lora_id or None

    @property
    def cannot_be_named(self) -> bool:
        """Returns True if its pages depend on something that no key can capture."""
        request = self._request
        if any(getattr(request, name) is not None for name in FIELDS_THAT_KEEP_OUT.split()):
            return True
        if self._scheduler.disaggregation_mode.name != "DECODE":
            return False
        # Warm-ups and benchmarks fake the transfer to a decode engine, so the prompt's pages are
        # invalid.
        return bool(import_module("sglang.srt.disaggregation.utils")._is_fake_transfer(request))

    @property
    def has_unnamed_media(self) -> bool:
        inputs = self._request.multimodal_inputs
        return inputs is not None and any(item.identity is None for item in inputs.mm_items)

    def token_types(self) -> list[tuple[int, int]]:
        """Returns the place and the type of each token whose type is not 0."""
        return [(at, kind) for at, kind in enumerate(self._request.token_type_ids or ()) if kind]

    def own_positions(self) -> list[Any]:
        """Returns the discontinuities in the M-RoPE positions, if a client may have supplied them.

        Only a client that sends preprocessed media can. Appended text adds no discontinuity, so it
        does not change the result.
        """
        inputs = self._request.multimodal_inputs
        if inputs is None or inputs.mrope_positions is None:
            return []
        if all(item.format.name == "NORMAL" for item in inputs.mm_items):
            return []
        positions = inputs.mrope_positions
        steps = positions.diff(prepend=positions.new_full((*positions.shape[:-1], 1), -1))
        return [(steps != 1).nonzero().tolist(), positions[steps != 1].tolist()]

    def media_beside_tokens(self) -> list[int]:
        """Returns the media hashes that must be added to the key, since the page hashes omit them.

        Most models encode an item's hash in its placeholder tokens, and need none. For the other
        models, SGLang 1.0 salts the request itself.
        """
        request = self._request
        if request.multimodal_inputs is None or hasattr(request, "bind_multimodal_cache_namespace"):
            return []
        hashes = [int(item.pad_value) for item in request.multimodal_inputs.mm_items]
        return [] if set(hashes) <= set(request.origin_input_ids) else hashes

    def offer_own_pages(self, *, from_gpu: bool) -> list[int]:
        return own_pages.offer(self._scheduler.tree_cache, self._request, from_gpu=from_gpu)

    def bar_from_caches(self) -> None:
        """Keeps the request's pages out of SGLang's radix cache and out of the store."""
        self._request.skip_radix_cache_insert = True

    def lora(self) -> Any:
        """Returns its LoRA, as loaded into host memory."""
        return self._scheduler.tp_worker.model_runner.lora_manager.loras[self.lora_id]

    def set_key(self, key: str) -> None:
        """Sets ``extra_key``, and registers the LoRA's name for KV events under the new key."""
        scheduler, request = self._scheduler, self._request
        request.extra_key = key
        if self.lora_id:
            scheduler._record_kv_event_lora_name(request, None)


def lora_settings(lora: Any) -> dict[str, Any]:
    return {"config": lora.config.hf_config, "added_tokens": lora.config.added_tokens_config}


def lora_tensors(lora: Any) -> Iterator[tuple[str, Any]]:
    for layer in lora.layers:
        yield from layer.weights.items()
    yield from lora.embedding_layers.items()
    yield from lora.added_tokens_embeddings.items()
