"""Names a request's pictures, videos and sounds by their content.

vLLM's identifier of a medium will not do. It may be a caller's id, a hash of that, or an id from
the picture's EXIF data, and nothing tells these from a hash of the content. So a medium counts by
the tensors that the processor has made of it.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict
from typing import Any

DIGEST = "p2pkv_digest"
"""A medium carries its digest in this attribute, and so keeps it when vLLM moves it to the session
of a streaming request."""
IDENTIFIERS_MAX = 200_000
"""The content of this many identifiers is remembered. An engine's caches hold far fewer media."""
MIXED = "mixed"


def digest_of_medium(medium: Any) -> str | None:
    """Returns None if the medium's content is not known."""
    return getattr(medium, DIGEST, None)


def has_content(medium: Any) -> bool:
    """Returns False if the medium's tensors lie in vLLM's shared memory, or on another engine."""
    fields = medium.data or ()
    return bool(fields) and "address" not in fields and not getattr(medium, "is_metadata_only", 0)


def hash_of(config: Any, **parts: Any) -> str:
    """Hashes tensors and plain values as the engine of this VllmConfig does."""
    from vllm.multimodal.hasher import MultiModalHasher

    media = config.model_config.multimodal_config
    return str(
        MultiModalHasher.hash_kwargs(media.mm_hasher_algorithm if media else "blake3", **parts)
    )


class MediaDigests:
    """Gives media their digests, on the thread on which vLLM prepares new requests."""

    def __init__(self, config: Any) -> None:
        self._config = config
        self._of_tensors: dict[int, str] = {}
        """The digests by the id of the tensors. vLLM's cache gives every turn the same object."""

    def add_to(self, medium: Any) -> None:
        if digest_of_medium(medium) is not None or not has_content(medium):
            return
        data, place = medium.data, medium.mm_position
        if (tensors := self._of_tensors.get(id(data))) is None:
            tensors = hash_of(self._config, inputs=dict(sorted(data.get_data().items())))
            weakref.finalize(data, self._of_tensors.pop, id(data), None)
            self._of_tensors[id(data)] = tensors
        mask = "" if place.is_embed is None else place.is_embed
        parts = {"tensors": tensors, "modality": medium.modality, "length": place.length}
        setattr(medium, DIGEST, hash_of(self._config, mask=mask, **parts))


class KnownIdentifiers:
    """Finds the identifiers that have stood for different media on this engine. Pure.

    vLLM's caches of blocks and of the encoder's outputs take one such medium for the other. They
    are reset apart, so an identifier stays in doubt for as long as requests use it.
    """

    def __init__(self) -> None:
        self._content: OrderedDict[str, str | None] = OrderedDict()

    def note(self, medium: Any) -> None:
        """Notes that the engine computes a request with this medium."""
        digest = digest_of_medium(medium)
        before = self._content.pop(medium.identifier, digest)
        self._content[medium.identifier] = digest if before == digest else MIXED
        if len(self._content) > IDENTIFIERS_MAX:
            self._content.popitem(last=False)

    def is_mixed(self, medium: Any) -> bool:
        return self._content.get(medium.identifier) == MIXED
