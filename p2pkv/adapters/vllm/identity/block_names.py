"""The names of a request's blocks within a fingerprint, and whether they may be saved. Pure.

vLLM's own hashes name most blocks. But they were made for one process: they know a LoRA by its name
and path, and may know a picture by a mere number. And the engine's own cache still holds blocks of
the old weights after an update, until somebody resets it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

MEDIA_HASH = re.compile(r"(.*:)?[0-9a-f]{64,}")
"""vLLM puts a tag, or the name of a LoRA, before the hash of a medium."""
NO_LORA = ""
FOREIGN_LOADS_MAX = 100_000
"""This many loads by other connectors are remembered. Beyond it, no cached block is trusted."""


class Origin(NamedTuple):
    """What computes a request's blocks at some time."""

    updates: int
    """How often the engine's weights have changed."""
    lora: str | None
    """The digest of the request's adapter, NO_LORA, or None for an adapter that is not known."""


class ByContent(NamedTuple):
    """How to name the blocks of LoRA requests by the adapter's content."""

    digest: Callable[[Any], str | None]
    """Gives the digest of a LoRARequest's adapter, or None."""
    hash_blocks: Callable[[Any], list[bytes]]
    """Gives vLLM's hashes of the full blocks of a request beyond those that it has."""


class _Rehashed:
    """Looks like a request whose adapter has its digest for a name, for vLLM to hash."""

    def __init__(self, request: Any, digest: str) -> None:
        self._request = request
        self.lora_request = SimpleNamespace(lora_name=digest, lora_path="")
        self.block_hashes: list[bytes] = []
        self.made_from: list[bytes] = []
        """The request's own hashes that these stand for. A streaming request takes some back."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._request, name)


class BlockNames:
    """Gives the blocks of requests their names, and decides which may be shared.

    One of vLLM's hashes covers ``hash_tokens`` tokens. ``reusable`` is False for a model whose
    blocks must serve no other request, and ``media_hashed`` for an engine that numbers media.
    Without ``loras``, LoRA blocks keep vLLM's hashes. ``warn`` is given each reason for not sharing
    blocks, once.
    """

    def __init__(
        self,
        hash_tokens: int,
        *,
        reusable: bool = True,
        media_hashed: bool = True,
        loras: ByContent | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.weights_are_known = True
        """False while the digest of the weights is being made. No block has a name then, but what
        the engine computes meanwhile can be saved later, unless the weights change."""
        self._hash_tokens = hash_tokens
        self._reusable = reusable
        self._media_hashed = media_hashed
        self._loras = loras
        self._warn = warn
        self._warned: set[str] = set()
        self._updates = 0
        self._rehashed: dict[str, _Rehashed] = {}
        self._cached: dict[tuple[str, str] | None, Origin | None] = {}
        """What has computed the blocks in the engine's own cache, by the name and path of their
        LoRA. None stands for a mixture."""
        self._foreign: set[bytes] = set()
        """vLLM's hash of the first block of each load by another connector."""

    def of(self, request: Any) -> Sequence[bytes]:
        """Returns the names of the request's full blocks, up to the first that has none."""
        lora = self.origin(request).lora
        if not self._reusable or not self.weights_are_known or lora is None:
            return ()
        names = request.block_hashes if lora == NO_LORA else self._with_lora(request, lora)
        unnamed = [m.mm_position.offset for m in request.mm_features or () if not self.is_hashed(m)]
        return names[: min(unnamed) // self._hash_tokens] if unnamed else names

    def is_hashed(self, medium: Any) -> bool:
        """Returns False, and warns once, if vLLM knows a medium only by an id or a number."""
        if not self._media_hashed:
            why = "vLLM hashes none with --no-enable-prefix-caching and --mm-processor-cache-gb 0"
        elif not MEDIA_HASH.fullmatch(medium.identifier):
            why = "its caller gave it an id, which other callers may use for other media"
        else:
            return True
        self._warn_once(f"nothing is loaded or saved from a medium without a hash on: {why}")
        return False

    def _with_lora(self, request: Any, digest: str) -> list[bytes]:
        assert self._loras is not None
        own, known = request.block_hashes, self._rehashed.get(request.request_id)
        if (
            known is None
            or known.lora_request.lora_name != digest
            or known.made_from != own[: len(known.made_from)]
        ):
            known = self._rehashed[request.request_id] = _Rehashed(request, digest)
        if len(known.made_from) < len(own):
            known.block_hashes += self._loras.hash_blocks(known)
            del known.block_hashes[len(own) :]
            known.made_from = list(own)
        return known.block_hashes

    def finished(self, request_id: str) -> None:
        self._rehashed.pop(request_id, None)

    # -- whether blocks may be saved

    def origin(self, request: Any) -> Origin:
        """Returns what computes the request now. Its blocks may be saved while this stays as
        ``admit`` has returned it."""
        lora = request.lora_request
        digest = self._loras.digest(lora) if lora is not None and self._loras else NO_LORA
        return Origin(self._updates, digest)

    def admit(self, request: Any, *, reuses: bool) -> Origin | None:
        """Notes that the engine starts a request, on top of its own cached blocks if it ``reuses``.

        Returns the origin of its blocks, or None if they may stand on those of other weights.
        """
        origin, lora = self.origin(request), request.lora_request
        kind = lora and (lora.lora_name, lora.lora_path)
        if self._cached.setdefault(kind, origin) == origin:
            return origin
        self._cached[kind] = None
        if not reuses:
            return origin
        self._warn_once(
            "vLLM's own cache may hold blocks of weights that it no longer has, so nothing that "
            "builds on it is saved: call reset_prefix_cache with reset_connector after an update"
        )
        return None

    def foreign_load(self, request: Any, first_block: int) -> None:
        """Notes that another connector loads a request's blocks from ``first_block`` on.

        They may come from other weights, or turn out to have failed, and they stay in the engine's
        own cache.
        """
        if len(self._foreign) <= FOREIGN_LOADS_MAX:
            self._foreign.update(request.block_hashes[first_block : first_block + 1])
        self._warn_once("blocks that another connector loads are not saved, nor those behind them")

    def builds_on_foreign(self, request: Any, own_blocks: int) -> bool:
        """Returns True if the engine may have taken such blocks from its cache for the request."""
        if len(self._foreign) > FOREIGN_LOADS_MAX:
            return own_blocks > 0
        return bool(self._foreign) and not self._foreign.isdisjoint(
            request.block_hashes[:own_blocks]
        )

    def weights_changed(self) -> None:
        self._updates += 1

    def cache_cleared(self) -> None:
        """Notes that the engine's own cache is empty."""
        self._cached.clear()
        self._foreign.clear()

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)
