"""Decides under which fingerprint a request's blocks are shared, and whether they are at all.

A connector keeps the keys that it first saw for a request. So a request has one fingerprint for its
whole life. Once that no longer describes what the engine computes, as after a weight update, the
request neither loads nor saves.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from p2pkv.adapters.fingerprint.settings import digest_of
from p2pkv.adapters.vllm.identity.block_names import NO_LORA, Origin
from p2pkv.adapters.vllm.identity.engine import EngineIdentity
from p2pkv.adapters.vllm.identity.media import digest_of_medium


@dataclass
class TrackedRequest:
    request: Any
    is_shared: bool = False
    """Once False, it stays so."""
    fingerprint: str = ""
    origin: Origin = field(default=Origin(0, NO_LORA))
    media: int = 0
    """The number of its media at the start. A streaming request may get more."""
    cached_tokens: int | None = None
    """The hit in vLLM's prefix cache at the last lookup, or None before the first."""
    hashes: list[bytes] = field(default_factory=list)
    """The block hashes that the connector has seen."""

    def digest(self, *others: str) -> str:
        """Returns a digest of the fingerprint, the LoRA, the salt and ``others``."""
        parts = [self.fingerprint, self.origin.lora, self.request.cache_salt or "", *others]
        return digest_of({"request": ascii(parts)})

    def media_digests(self) -> list[str]:
        """Returns a digest of each medium's content, place and placeholder tokens."""
        digests = []
        for medium in self.request.mm_features or ():
            start, length = medium.mm_position.offset, medium.mm_position.length
            tokens = self.request.all_token_ids[start : start + length]
            digests.append(digest_of({"medium": ascii([digest_of_medium(medium), start, tokens])}))
        return digests


class TrackedRequests:
    """Tracks the requests of one connector. Call it from the EngineCore's thread.

    Without an ``identity``, no request is shared. ``offloads`` is True if another connector caches
    blocks in the engine's memory. ``names_embeddings`` is False if the connector's keys ignore
    ``prompt_embeds``.
    """

    def __init__(
        self, identity: EngineIdentity | None, *, offloads: bool, names_embeddings: bool
    ) -> None:
        self._identity, self._offloads = identity, offloads
        self._names_embeddings = names_embeddings
        self._tracked: dict[str, TrackedRequest] = {}

    def refresh(self) -> None:
        """See ``EngineIdentity.refresh``."""
        if self._identity is not None:
            self._identity.refresh()

    def give_up(self) -> None:
        """Stops sharing the blocks of any request."""
        self._identity = None
        for tracked in self._tracked.values():
            tracked.is_shared = False

    def of(self, request: Any) -> TrackedRequest:
        """Returns a request's state. The first call fixes its fingerprint."""
        tracked = self._tracked.get(request.request_id)
        if tracked is None or tracked.request is not request:
            self._forget(request.request_id)
            tracked = self._tracked[request.request_id] = TrackedRequest(request)
            if (identity := self._identity) is not None:
                tracked.fingerprint = identity.fingerprint.digest()
                tracked.origin = identity.names.origin(request)
                tracked.media = len(request.mm_features or ())
                tracked.is_shared = identity.names.weights_are_known and self._has_names(request)
        return tracked

    def get(self, request_id: str) -> TrackedRequest | None:
        return self._tracked.get(request_id)

    def _has_names(self, request: Any) -> bool:
        assert self._identity is not None
        if request.prompt_embeds is not None and not self._names_embeddings:
            self._identity.names.warn_once(
                "nothing is loaded or saved for a request with prompt_embeds"
            )
            return False
        return self._identity.names.is_named_whole(request)

    def admit(self, tracked: TrackedRequest) -> bool:
        """Notes that the engine may start a request. Returns True if it is still shared."""
        if self._identity is None:
            return False
        names, request = self._identity.names, tracked.request
        own = (tracked.cached_tokens or 0) // names.hash_tokens
        # Other connectors do not tell how much they load.
        is_open = self._offloads or tracked.cached_tokens is None
        reused = len(request.block_hashes) if is_open else own
        names.note_media(request)
        origin = names.admit(request, reuses=is_open or own > 0, own_hashes=own)
        is_tainted = names.builds_on_tainted(request, reused)
        if origin != tracked.origin or is_tainted or not self._has_same_media(tracked):
            tracked.is_shared = False
        return tracked.is_shared

    def distrust(self, tracked: TrackedRequest) -> None:
        """Notes that another connector loads a request's blocks, which may be of other weights."""
        tracked.is_shared = False
        if self._identity is not None:
            names = self._identity.names
            names.taint(tracked.request, (tracked.cached_tokens or 0) // names.hash_tokens)
            names.warn_once(
                "nothing is loaded or saved for a request that builds on the blocks of another "
                "connector, since their weights are unknown: to save a decode engine's outputs, "
                "use P2PKVConnector"
            )

    def unshared_among(self, request_ids: Iterable[str]) -> set[str]:
        """Returns those of the requests whose blocks must not be saved now."""
        origins: dict[int | None, Origin] = {}  # A LoRA's origin costs system calls.
        unshared = set()
        for request_id in request_ids:
            tracked = self._tracked.get(request_id)
            if tracked is not None and tracked.is_shared and self._identity is not None:
                lora = getattr(tracked.request.lora_request, "lora_int_id", None)
                if lora not in origins:
                    origins[lora] = self._identity.names.origin(tracked.request)
                if origins[lora] == tracked.origin and self._has_same_media(tracked):
                    continue
                tracked.is_shared = False
            unshared.add(request_id)
        return unshared

    def _has_same_media(self, tracked: TrackedRequest) -> bool:
        assert self._identity is not None
        request = tracked.request
        is_mixed = self._identity.names.has_mixed_media(request)
        return len(request.mm_features or ()) == tracked.media and not is_mixed

    def names_of(self, tracked: TrackedRequest) -> Sequence[bytes] | None:
        """Returns the names of a request's full blocks, or None if it is not shared."""
        if self._identity is None or self.unshared_among([tracked.request.request_id]):
            return None
        return self._identity.names.of(tracked.request)

    def finished(self, request_ids: Iterable[str]) -> None:
        for request_id in request_ids:
            tracked = self._tracked.get(request_id)
            if tracked is not None and tracked.request.is_finished():  # The id may be reused.
                self._forget(request_id)

    def _forget(self, request_id: str) -> None:
        if self._tracked.pop(request_id, None) is not None and self._identity is not None:
            self._identity.names.finished(request_id)
