"""What a worker of vLLM has loaded. The core runs these functions in the worker's process.

None of them raises: a worker that cannot tell its weights gives a digest that nobody else has.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from p2pkv.adapters import checkpoints, logs
from p2pkv.adapters.checkpoints import Checkpoint, UnknownWeights
from p2pkv.adapters.settings import flatten, rope_depends_on_length
from p2pkv.adapters.vllm.identity.harmless import HARMLESS, MAXIMUM_LENGTH
from p2pkv.adapters.vllm.internals import model_layers
from p2pkv.adapters.vllm.metadata import LOG
from p2pkv.adapters.weights import Weights, unique

log = logs.logger(LOG)

FILE_LOADERS = (
    "auto", "bitsandbytes", "fastsafetensors", "gguf", "hf", "instanttensor", "mistral", "pt",
    "runai_streamer", "runai_streamer_sharded", "safetensors", "sharded_state",
)  # fmt: skip
"""These loaders read the weights from the model's folder. Others may take them from anywhere."""
WEIGHTS_ATTRIBUTE = "_p2pkv_weights"
"""The model holds its ``Weights`` under this name, so both end together."""


class WorkerReport(NamedTuple):
    """What one worker has loaded."""

    weights: str
    settings: dict[str, str]
    not_reusable: str
    """Why no block of this model may serve another request; empty if blocks may."""


def report(worker: Any, started_ns: int | None) -> WorkerReport:
    """Describes what a worker has loaded. ``started_ns`` is when its engine began to start."""
    try:
        config = worker.vllm_config
        digest = _weights(worker, lambda: _checkpoint_or_none(worker, started_ns)).digest()
        return WorkerReport(digest, _settings(config), _not_reusable(config))
    except Exception as error:
        log.exception("the model cannot be inspected")
        return WorkerReport(unique(), {}, f"the model cannot be inspected ({error!r})")


def weights_digest(worker: Any, thorough: bool) -> str:
    """Returns the digest of the weights as they are now."""
    try:
        weights = _weights(worker, lambda: None)
        return weights.digest() if thorough else weights.spot_check()
    except Exception:
        log.exception("the weights cannot be read, so no blocks are shared")
        return unique()


def update_ended(worker: Any, by_engine: bool) -> None:
    """See ``Weights.update_ended``. If this fails, so does the next digest, which is logged."""
    with suppress(Exception):
        vars(worker.get_model())[WEIGHTS_ATTRIBUTE].update_ended(by_engine=by_engine)


def _weights(worker: Any, checkpoint: Callable[[], Checkpoint | None]) -> Weights:
    model, config = worker.get_model(), worker.vllm_config
    if WEIGHTS_ATTRIBUTE not in vars(model):
        balances_experts = config.parallel_config.enable_eplb
        swaps_layers = config.offload_config.prefetch.offload_group_size > 0
        vars(model)[WEIGHTS_ATTRIBUTE] = Weights(
            model,
            checkpoint(),
            moves=lambda name: (
                (balances_experts and "experts" in name) or (swaps_layers and "layers" in name)
            ),
        )
    weights: Weights = vars(model)[WEIGHTS_ATTRIBUTE]
    return weights


def _checkpoint_or_none(worker: Any, started_ns: int | None) -> Checkpoint | None:
    config = worker.vllm_config
    try:
        if getattr(worker.get_model(), "secondary_weights", None):
            raise UnknownWeights("the model takes weights from several places")
        return _checkpoint(config.model_config, config.load_config, started_ns)
    except UnknownWeights as why:
        log.warning(
            "%s, so a sample of the weights in memory names the blocks: they are shared at most "
            "with engines that have the same devices and parallelism", why,
        )  # fmt: skip
        return None


def _checkpoint(model: Any, load: Any, started_ns: int | None) -> Checkpoint:
    """Raises UnknownWeights."""
    loader = str(load.load_format).lower()
    if loader not in FILE_LOADERS:
        raise UnknownWeights(f"the loader {loader!r} does not read the model's folder")
    source = model.model_weights or model.model
    return checkpoints.read(
        _folder(source, model, load),
        formats=("*.pt",) if loader == "pt" else checkpoints.FORMATS,
        # A snapshot of the hub never changes, but it may have been downloaded during the start.
        unchanged_since_ns=started_ns if os.path.exists(source) else None,
    )


def _folder(source: str, model: Any, load: Any) -> Path:
    """Raises UnknownWeights."""
    if os.path.exists(source):
        return Path(source)
    commit = getattr(model.revision, "resolved", model.revision)
    return checkpoints.hub_snapshot(source, commit, load.download_dir)


def _settings(config: Any) -> dict[str, str]:
    import vllm

    roots = {
        **vars(config),
        "vllm_version": vllm.__version__,
        "environment": _variables(),
        "files": _companion_files(config),
        "kernels": _kernels(config),
        "draft": _draft(config),
    }
    settings = flatten(roots, HARMLESS)
    if not rope_depends_on_length(settings):
        del settings[MAXIMUM_LENGTH]
    return settings


def _variables() -> dict[str, Any]:
    """Returns those of vLLM's variables that are set, and that may change what it computes."""
    from vllm import envs

    names = {*envs.compile_factors(), "VLLM_VIDEO_LOADER_BACKEND"}
    return {name: os.environ[name] for name in names & os.environ.keys()}


def _companion_files(config: Any) -> dict[str, str]:
    """Returns the digests of files that the engine reads beside the weights."""
    model = config.model_config
    files = {}
    with suppress(UnknownWeights):
        folder = _folder(model.model, model, config.load_config)
        files = checkpoints.companions(folder, code=model.trust_remote_code)
    if scales := getattr(model.multimodal_config, "mm_encoder_fp8_scale_path", None):
        files["mm_encoder_fp8_scales"] = checkpoints.file_digest(scales)
    return files


def _kernels(config: Any) -> dict[str, Any]:
    """Returns what decides how the numbers of a block are encoded and ordered."""
    import torch
    from vllm.platforms import current_platform

    layers = model_layers(config).values()
    attention = [layer for layer in layers if hasattr(layer, "get_attn_backend")]
    backends = {f"{a.get_attn_backend().get_name()}/{getattr(a, 'isa', '')}" for a in attention}
    dtypes = {
        config.cache_config.cache_dtype,
        *(getattr(a, "kv_cache_dtype", "") for a in attention),
    }
    on_cpu = config.device_config.device_type == "cpu"
    return {
        "attention": backends,
        "float8": "fp8" in str(dtypes) and current_platform.fp8_dtype(),
        "processor": on_cpu and f"{platform.machine()}/{torch.backends.cpu.get_cpu_capability()}",
    }


def _draft(config: Any) -> dict[str, Any] | None:
    """Returns what the layers of a draft model depend on, since they lie in the same blocks.

    A wrong guess of a draft changes no answer, so weights that cannot be read keep nobody apart.
    """
    speculation = config.speculative_config
    draft = speculation and speculation.draft_model_config
    if draft is None or draft is speculation.target_model_config:
        return None
    weights = None
    with suppress(UnknownWeights):
        load = speculation.draft_load_config or config.load_config
        weights = _checkpoint(draft, load, None).digest()
    return {
        "method": speculation.method, "hf_config": draft.hf_config, "weights": weights,
        "quantization": draft.quantization, "kv_cache_dtype": speculation.kv_cache_dtype,
    }  # fmt: skip


def _not_reusable(config: Any) -> str:
    """Finds the cases in which vLLM turns its own prefix cache off, since its hits would be wrong.

    The flag itself does not tell them from those in which a user has turned it off.
    """
    model = config.model_config
    layers = model_layers(config).values()
    classes = [base.__name__ for layer in layers for base in type(layer).__mro__]
    classes.append(str(config.scheduler_config.scheduler_cls))
    reads_both_ways = config.attention_config.use_non_causal or any(
        "PrefixLM" in c for c in classes
    )
    if reads_both_ways and not config.cache_config.enable_prefix_caching:
        return "the model reads its prompt in both directions, so its start depends on its end"
    if model.model_arch_config.rswa_window:
        return "the model treats generated tokens otherwise than the same tokens in a prompt"
    if not model.is_prefix_caching_supported:
        return "vLLM supports no prefix cache for this model"
    return ""
