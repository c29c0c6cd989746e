"""Wraps the schedulers of Mooncake's and LMCache's connectors.

Each class says which fields of a request carry the fingerprint into its connector's keys, and how
a save is cancelled. A cancelled save stays in the connector's plan as an empty one, since the
connector waits for the workers to report it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar

from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.options import SECTION
from p2pkv.adapters.vllm import configured, internals, options, patches
from p2pkv.adapters.vllm.identity.engine import EngineIdentity
from p2pkv.adapters.vllm.identity.naming import BlockNaming
from p2pkv.adapters.vllm.patches import Overlay, PatchableCore
from p2pkv.adapters.vllm.wrapped_connectors.requests import TrackedRequest, TrackedRequests
from p2pkv.adapters.wrapped_connectors import (
    HASH_MARK,
    SALT_MARK,
    TAG,
    UNSHARED,
    WHY_NOT_ASKED,
    any_server_uses_p2pkv,
    is_under_shim,
)
from p2pkv.engine_fit.versions import importing

log = logs.logger(LOG)

Fields = Mapping[str, Callable[[], Any]]

PASSES_A_REQUEST = (
    "request_finished",
    "request_finished_all_groups",
    "register_finished_partial_tail",
)
"""The further methods of a connector that may derive keys from their first argument."""


def wrap_all(outermost: Any) -> None:
    """Wraps each third-party connector that may store blocks in p2pkv, also in a MultiConnector.

    Call it while the EngineCore creates its scheduler.
    """
    verified: list[Any] = []
    for connector in configured.third_party_among(outermost):
        names = {base.__name__ for base in type(connector).__mro__}
        for kind in (MooncakeStore, LMCacheServer, LMCacheInside):
            if not names.isdisjoint(kind.CLASSES) and kind.may_use_p2pkv(connector):
                verified.append(connector)
                kind(connector, outermost, verified)


class _Wrapper:
    """Installs itself on a connector. After any error of its own, no blocks are shared.

    ``verified`` is going to list all connectors in ``outermost`` that get such a wrapper.
    """

    CLASSES: ClassVar[tuple[str, ...]]
    NAMES_EMBEDDINGS = False

    def __init__(self, connector: Any, outermost: Any, verified: Sequence[Any]) -> None:
        self._connector, self._core = connector, PatchableCore.of_caller()
        self._outermost, self._verified = outermost, verified
        kv_cache_config = outermost._kv_cache_config
        self._requests = TrackedRequests(None, offloads=False, names_embeddings=False)
        with self._guarded(), importing("vllm", "third-party connectors"):
            self._requests = self._identified(kv_cache_config)
        for name in PASSES_A_REQUEST:
            patches.wrap_connector_method(connector, name, self._pass_view)
        patches.wrap_connector_method(connector, "update_state_after_alloc", self._allocated)
        patches.wrap_connector_method(connector, "on_new_request", self._arrived)
        patches.wrap_connector_method(connector, "get_num_new_matched_tokens", self._match)
        patches.wrap_connector_method(connector, "build_connector_meta", self._plan)

    @staticmethod
    def may_use_p2pkv(connector: Any) -> bool:
        return True

    def _fields(self, tracked: Callable[[], TrackedRequest]) -> Fields:
        """Returns the attributes in which the connector's view of a request differs from it."""
        raise NotImplementedError

    def _plan_without_unshared(self, build: Callable[[Any], Any], step: Any) -> Any:
        """Returns ``build(step)``, without the saves of requests that are not shared."""
        raise NotImplementedError

    def _drop_hit(self, request_id: str) -> None:
        """Tells the connector that its hit for a request is not going to be loaded."""

    def _sharding(self, config: Any, extra: Mapping[str, Any]) -> tuple[int, str]:
        """Returns into how many parts the ranks split a layer's block, and how they split layers.

        The connector's keys have a rank's number, but not always these.
        """
        parallel = config.parallel_config
        models = filter(None, (config.model_config, internals.draft_model(config)))
        parts = max(_parts(model, parallel.tensor_parallel_size) for model in models)
        return parts, str(parallel.pipeline_parallel_size)

    def _identified(self, kv_cache_config: Any) -> TrackedRequests:
        from vllm.v1.core.kv_cache_utils import resolve_kv_cache_block_sizes

        if self._core is None:
            raise LookupError("vLLM's EngineCore is not found")
        config = self._core.config
        extra = self._connector._vllm_config.kv_transfer_config.kv_connector_extra_config
        harmless = extra.get(SECTION, {}).get("harmless_settings", ())
        block_tokens, hash_tokens = resolve_kv_cache_block_sizes(kv_cache_config, config)
        parts, stages = self._sharding(config, extra)
        by_name = Fingerprint(
            model=str(config.model_config.architecture),
            dtype=f"{config.model_config.dtype}/{config.cache_config.cache_dtype}",
            block_tokens=block_tokens,
            layout=f"vllm/{self.CLASSES[0]}",
            tensor_parallel=parts,
            extra=(("stages", stages),),
        )
        members = config.kv_transfer_config.kv_connector_extra_config.get("connectors", ())
        offloads = any(map(internals.offloads_to_own_memory, members))
        naming = BlockNaming(options.read({"harmless_settings": harmless}))
        identity = EngineIdentity(self._core, None, naming, by_name, hash_tokens, offloads=offloads)
        return TrackedRequests(identity, offloads=offloads, names_embeddings=self.NAMES_EMBEDDINGS)

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            log.exception("cannot identify the engine's blocks, so nothing is loaded or saved")
            self._requests.give_up()

    def _view(self, request: Any) -> Any:
        if isinstance(request, Overlay):  # One of the connector's methods calls another.
            return request
        # Not before the connector asks, since the weights may change while the request waits.
        return Overlay(request, self._fields(lambda: self._tracked(request)))

    def _tracked(self, request: Any) -> TrackedRequest:
        with self._guarded():
            return self._requests.of(request)
        return TrackedRequest(request)

    # -- hooks on the connector's methods

    def _pass_view(self, call: Callable[[Any], Any], request: Any, *_: Any) -> Any:
        return call(self._view(request))

    def _arrived(self, call: Callable[[Any], Any], request: Any, *_: Any) -> Any:
        with self._guarded():
            if self._core is not None and not self._core.paused:
                self._requests.refresh()
        return call(self._view(request))

    def _match(self, call: Callable[[Any], Any], request: Any, cached_tokens: int, *_: Any) -> Any:
        is_shared = False
        with self._guarded():
            self._requests.refresh()
            tracked = self._requests.of(request)
            tracked.cached_tokens = cached_tokens
            is_shared = self._requests.admit(tracked)
        # The connector must see even an unshared request, for which it keeps state too.
        tokens, is_async = call(self._view(request))
        if is_shared or not tokens:
            return tokens, is_async
        with self._guarded():
            self._drop_hit(request.request_id)
        return 0, False

    def _allocated(self, call: Callable[[Any], Any], request: Any, *_: Any) -> Any:
        with self._guarded():  # vLLM skips the lookup of some requests.
            self._requests.refresh()
            self._requests.admit(tracked := self._requests.of(request))
            if self._is_loaded_unverified(request.request_id):
                self._requests.distrust(tracked)
        return call(self._view(request))

    def _is_loaded_unverified(self, request_id: str) -> bool:
        """Returns True if a connector that knows no fingerprints loads blocks of a request."""
        multi = self._outermost
        for place in internals.loading_members(multi, request_id):
            extra = multi._vllm_config.kv_transfer_config.kv_connector_extra_config
            given = extra["connectors"][place]
            is_ours = given.get("kv_connector") == "P2PKVConnector"
            is_verified = is_ours or multi.sub_connectors[place] in self._verified
            if not (is_verified or internals.offloads_to_own_memory(given)):
                return True
        return False

    def _plan(self, build: Callable[[Any], Any], step: Any, *_: Any) -> Any:
        with self._guarded():
            if step.num_scheduled_tokens:
                self._requests.refresh()
        plan = self._plan_without_unshared(build, step)
        with self._guarded():
            self._requests.finished(step.finished_req_ids)
        return plan


def _parts(model: Any, ranks: int) -> int:
    """Returns how many of a model's tensor-parallel ranks have different blocks."""
    if model.is_hybrid:
        return ranks
    return 1 if model.use_mla else min(ranks, int(model.get_total_num_kv_heads()) or ranks)


class MooncakeStore(_Wrapper):
    """Its keys end in a block's hash, before which the fingerprint is put.

    KV events have only the end of a hash by default, so routers still see vLLM's hashes.
    """

    CLASSES = configured.MOONCAKE_STORE
    NAMES_EMBEDDINGS = True

    def _sharding(self, config: Any, extra: Mapping[str, Any]) -> tuple[int, str]:
        parts, stages = super()._sharding(config, extra)
        # With these options, the keys describe the parts, which engines of several sizes share.
        if extra.get("enable_store_tp_lcm") is True or extra.get("store_tp_size") is not None:
            parts = 1
        return parts, str(extra.get("store_pp_size") or stages)

    def _fields(self, tracked: Callable[[], TrackedRequest]) -> Fields:
        return {"block_hashes": lambda: self._hashes(tracked())}

    def _hashes(self, tracked: TrackedRequest) -> list[bytes]:
        """Returns the hashes so far. Those of a load in flight outlast a change of the weights."""
        with self._guarded():
            if (names := self._requests.names_of(tracked)) is not None:
                known = len(tracked.hashes)
                if known > len(names) or (
                    known and not tracked.hashes[-1].endswith(names[known - 1])
                ):
                    tracked.hashes, known = [], 0  # A streaming request has retracted tokens.
                start = HASH_MARK + bytes.fromhex(tracked.fingerprint)
                tracked.hashes += [start + name for name in names[known:]]
        return tracked.hashes

    def _plan_without_unshared(self, build: Callable[[Any], Any], step: Any) -> Any:
        plan = build(step)
        with self._guarded():
            saves = [each for each in plan.requests if each.can_save]
            unshared = self._requests.unshared_among(save.req_id for save in saves)
            for save in saves:
                if save.req_id in unshared:
                    save.token_len_chunk, save.boundary_puts = 0, None
        return plan


class _LMCache(_Wrapper):
    """LMCache hashes tokens, in which it replaces a medium's placeholders by its identifier."""

    def _implementation(self) -> Any:
        return self._connector

    def _digest(self, tracked: TrackedRequest) -> str:
        # The implementations that vLLM bundles may ignore a medium, or keep 16 bits of it.
        is_bundled = type(self._implementation()).__module__.startswith("vllm.")
        return tracked.digest(*(tracked.media_digests() if is_bundled else ()))

    def _media(self, tracked: TrackedRequest) -> list[Any]:
        return [
            Overlay(medium, {"identifier": digest.__str__})
            for medium, digest in zip(
                tracked.request.mm_features or (), tracked.media_digests(), strict=True
            )
        ]


class LMCacheServer(_LMCache):
    """Its keys have the request's salt. The model's name is fixed when the workers register.

    A server with p2pkv refuses other salts, so they are safe to keep if it cannot be asked.
    """

    CLASSES = configured.LMCACHE_SERVER

    @staticmethod
    def may_use_p2pkv(connector: Any) -> bool:
        try:
            return any_server_uses_p2pkv(connector.scheduler_adapter.req_clients.values())
        except Exception as error:
            log.warning(WHY_NOT_ASKED, error)
            return False

    def _fields(self, tracked: Callable[[], TrackedRequest]) -> Fields:
        return {
            "cache_salt": lambda: self._salt(tracked()),
            "mm_features": lambda: self._media(tracked()),
        }

    def _salt(self, tracked: TrackedRequest) -> str:
        return SALT_MARK + self._digest(tracked) if tracked.is_shared else UNSHARED

    def _plan_without_unshared(self, build: Callable[[Any], Any], step: Any) -> Any:
        unshared = set(step.num_scheduled_tokens)
        with self._guarded():
            unshared = self._requests.unshared_among(unshared)
            for request_id in unshared & self._connector.request_trackers.keys():
                self._connector.request_trackers[request_id].max_offload_tokens = 0
        plan = build(step)
        with self._guarded():  # The bundled implementations have saves that ignore that limit.
            for transfer in plan.requests:
                if transfer.direction == "STORE" and transfer.request_id in unshared:
                    transfer.cache_salt = UNSHARED
        return plan


class LMCacheInside(_LMCache):
    """Its keys have the tags in the request's ``kv_transfer_params``."""

    CLASSES = configured.LMCACHE_INSIDE

    @staticmethod
    def may_use_p2pkv(connector: Any) -> bool:
        config = connector._lmcache_engine.config
        modules = (config.extra_config or {}).items()
        is_ours = any(str(k).endswith(".module_path") and "p2pkv" in str(v) for k, v in modules)
        if not (is_ours or is_under_shim()):
            return False
        if config.use_layerwise:
            log.warning(
                "nothing is loaded from p2pkv or saved there: with use_layerwise, LMCache omits "
                "the tag that has the engine's fingerprint"
            )
        return not config.use_layerwise

    def _implementation(self) -> Any:
        return self._connector._lmcache_engine

    def _fields(self, tracked: Callable[[], TrackedRequest]) -> Fields:
        return {
            "sampling_params": lambda: self._sampling(tracked()),
            "mm_features": lambda: self._media(tracked()),
        }

    def _tag(self, tracked: TrackedRequest | None) -> dict[str, str]:
        if tracked is None or not tracked.is_shared:
            return {f"lmcache.tag.{UNSHARED}": ""}
        return {f"lmcache.tag.{TAG}": self._digest(tracked)}

    def _sampling(self, tracked: TrackedRequest) -> Any:
        sampling = tracked.request.sampling_params
        extra = dict(getattr(sampling, "extra_args", None) or {})
        given = extra.get("kv_transfer_params")
        given = dict(given) if isinstance(given, Mapping) else {}
        given.pop(f"lmcache.tag.{TAG}", None)
        extra["kv_transfer_params"] = given | self._tag(tracked)
        return Overlay(sampling, {"extra_args": lambda: extra})

    def _drop_hit(self, request_id: str) -> None:
        # LMCache asserts that a preempted request resumes at the end of its hit.
        if (load := self._implementation().load_specs.get(request_id)) is not None:
            load.lmcache_cached_tokens = 0

    def _plan_without_unshared(self, build: Callable[[Any], Any], step: Any) -> Any:
        new = [Overlay(each, self._fields_of(each.req_id)) for each in step.scheduled_new_reqs]
        plan = build(Overlay(step, {"scheduled_new_reqs": lambda: new}))
        with self._guarded():
            unshared = self._requests.unshared_among(each.req_id for each in plan.requests)
            for transfer in plan.requests:
                if transfer.req_id in unshared:
                    transfer.save_spec.can_save = False
                    transfer.save_spec.skip_leading_tokens = len(transfer.token_ids)
                    if not (transfer.load_spec and transfer.load_spec.can_load):
                        transfer.request_configs = self._tag(None)  # A producer saves anyway.
        return plan

    def _fields_of(self, request_id: str) -> Fields:
        tracked = self._requests.get(request_id)
        if tracked is None:
            return {}
        fields = dict(self._fields(lambda: tracked))
        if (request := tracked.request).prompt_token_ids is None:  # LMCache needs some.
            fields["prompt_token_ids"] = lambda: request.all_token_ids[: request.num_prompt_tokens]
        return fields
