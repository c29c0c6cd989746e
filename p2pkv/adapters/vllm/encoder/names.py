"""Builds the key of an encoder output from everything that the output depends on.

The key contains the encoder's fingerprint, a digest of the weights and settings. It also covers the
request's ``cache_salt``, and its LoRA if LoRAs apply to the encoder. The multimodal input
(*medium*) is identified by its preprocessed tensors. vLLM's own hash is unsuitable: it may derive
from a caller-supplied id or from an id in the image's EXIF data, and is then indistinguishable from
a content hash.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.vllm.identity import fingerprints
from p2pkv.adapters.vllm.identity.block_names import NO_LORA
from p2pkv.adapters.vllm.identity.engine import EngineIdentity
from p2pkv.adapters.vllm.identity.harmless import HARMLESS_FOR_ENCODERS
from p2pkv.adapters.vllm.identity.media import has_content, hash_of
from p2pkv.adapters.vllm.identity.naming import BlockNaming
from p2pkv.adapters.vllm.options import EncoderOptions, Options
from p2pkv.adapters.vllm.patches import PatchableCore

PREFIX = "encoder:"


class NamedMedium(NamedTuple):
    """Describes a medium of a request whose output may be shared."""

    index_in_request: int
    encoder: object
    """The fingerprint and LoRA digest, which identify the weights that encode this item."""
    rows: int
    """The output has one row for each of the medium's embeddings."""
    make_key: Callable[[], str]
    """Builds the store key. It hashes the item's tensors, so call it off the scheduler's thread."""


def model_name(config: Any, options: EncoderOptions) -> str:
    """Returns the name of the engine's encoder in its fingerprint."""
    return f"encoder of {fingerprints.model_name(config.model_config, options)}"[:512]


class EncoderNames:
    """Tracks an engine's weights, and names its requests' media. Raises ConfigError."""

    def __init__(self, core: PatchableCore, cache: Cache, options: EncoderOptions) -> None:
        config, model = core.config, core.config.model_config
        by_name = Fingerprint(
            model=model_name(config, options),
            dtype=str(model.dtype),
            block_tokens=1,
            layout="vllm-encoder",
            extra=(("namespace", options.namespace),),
        )
        naming = Options(
            model=f"encoder of {options.model or model.architecture}",
            fingerprint=options.fingerprint,
            harmless_settings=(*HARMLESS_FOR_ENCODERS, *options.harmless_settings),
        )
        self._identity = EngineIdentity(core, cache, BlockNaming(naming), by_name, hash_tokens=None)
        self._core = core
        self._has_lora = bool(config.lora_config and config.lora_config.enable_tower_connector_lora)

    @property
    def fingerprint(self) -> Fingerprint:
        return self._identity.fingerprint

    def of(self, request: Any, computed_tokens: int) -> dict[str, NamedMedium]:
        """Returns the request's shareable items that still need encoding, by vLLM's identifier."""
        names, named = self._identity.names, dict[str, NamedMedium]()
        ahead = [
            (index, medium)
            for index, medium in enumerate(request.mm_features)
            if medium.mm_position.offset + medium.mm_position.length > computed_tokens
            and not self._core.has_encoded(request, index)
            and _has_inputs(medium)
            and names.is_hashed(medium)
        ]
        if not ahead:
            return named
        self._identity.refresh()
        lora = names.origin(request).lora if self._has_lora else NO_LORA
        if names.weights_are_known and lora is not None:
            encoder = self.fingerprint, lora
            for index, medium in ahead:
                make_key = partial(self._key, *encoder, request.cache_salt or "", medium)
                rows = medium.mm_position.get_num_embeds()
                named.setdefault(medium.identifier, NamedMedium(index, encoder, rows, make_key))
        return named

    def _key(self, fingerprint: Fingerprint, lora: str, salt: str, medium: Any) -> str:
        inputs = dict(sorted(medium.data.get_data().items()))
        name = hash_of(
            self._core.config, inputs=inputs, modality=medium.modality, lora=lora, salt=salt
        )
        return f"{PREFIX}{fingerprint.digest()}.{name}"


def _has_inputs(medium: Any) -> bool:
    """Returns False if the item's tensors are unavailable here, or already are embeddings."""
    modality = medium.modality
    is_encoded = modality.endswith("_embeds") or f"{modality}_embeds" in (medium.data or ())
    return has_content(medium) and not is_encoded
