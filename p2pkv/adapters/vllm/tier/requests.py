"""Maps the chunks that vLLM offloads for a request to the hashes in p2pkv's keys. Does no I/O.

p2pkv's hashes (*block names*) can differ from vLLM's, and depend on the request. vLLM passes a
request's id to a secondary offloading tier, but not the request itself, so this module keeps the
state of each request.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from p2pkv.adapters.blocks.hinted import named_hashes
from p2pkv.adapters.vllm.identity.block_names import BlockNames, Origin

GROUP_BYTES = 4
"""vLLM's key of a chunk is the hash of its last block, and then the number of its layers' group."""


class TierRequest:
    def __init__(self, request: Any, names: BlockNames) -> None:
        self._request = request
        self._names = names
        self._places: dict[bytes, int] = {}
        """The index of each block, by vLLM's hash."""
        self._chain: Sequence[bytes] = ()
        self._savable = 0
        self._admitted = False
        self._origin: Origin | None = None

    def update(self) -> None:
        """Refreshes the request's block names, and disables saving if its weights or LoRA have
        changed.

        The tier does not learn which blocks the engine reuses from its own caches, so it assumes
        that any block may have been reused.
        """
        origin = self._names.admit(self._request, reuses=True)
        if self._admitted and origin != self._origin:
            origin = None
        if self._names.builds_on_tainted(self._request, len(self._request.block_hashes)):
            origin = None
        self._admitted, self._origin = True, origin
        self._names.note_media(self._request)
        self._chain = self._names.of(self._request)
        self._savable = len(self._names.savable(self._request))

    @property
    def may_save(self) -> bool:
        return self._origin is not None

    def chunks(self, groups: Sequence[int], fetches: Collection[int] | None = None) -> list[bytes]:
        """Returns vLLM's chunk key for each block of the request in each of the ``groups``.

        With ``fetches``, the hashes of a ``kv.fetch`` hint, it stops at the last hinted block.
        """
        hashes = self._request.block_hashes
        if fetches is not None:
            hashes = hashes[: named_hashes(hashes, fetches)]
        suffixes = [group.to_bytes(GROUP_BYTES, "big") for group in groups]
        chunks: list[bytes] = []
        for block in hashes:
            chunks += [block + suffix for suffix in suffixes]
        return chunks

    def names(self, chunks: list[bytes], *, saving: bool = False) -> list[bytes | None]:
        """Returns the name of each chunk, or None for one that must not be shared."""
        own, chain = self._request.block_hashes, self._chain
        if saving and self._savable < len(chain):
            chain = chain[: self._savable]
        if chain is own:
            return list(chunks)
        if any(chunk[:-GROUP_BYTES] not in self._places for chunk in chunks):
            self._places = {block: index for index, block in enumerate(own)}
        names: list[bytes | None] = []
        for chunk in chunks:
            place = self._places.get(chunk[:-GROUP_BYTES], len(chain))
            names.append(chain[place] + chunk[-GROUP_BYTES:] if place < len(chain) else None)
        return names
