"""Lets a request save only blocks that are known to come from the engine's current weights.

``proofs.py`` says when that holds for blocks that another connector has loaded.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence, Set

from p2pkv.adapters.vllm.scheduler.saves.proofs import LoadersOf, OtherConnector, Proofs
from p2pkv.adapters.vllm.scheduler.saves.record import SaveRecord
from p2pkv.adapters.vllm.scheduler.tracking import RequestAdmission, SchedulerContext

THIS_ENGINE = ":own"
"""The source of offloaded blocks. No proof can name it, since it has a colon."""


class Origins:
    def __init__(
        self, context: SchedulerContext, loaders_of: LoadersOf | None, proofs: Proofs
    ) -> None:
        self._context, self._names, self._layers = context, context.names, context.layers
        self._loaders_of, self._proofs = loaders_of, proofs
        self._admitted: list[tuple[SaveRecord, RequestAdmission]] = []
        """The admissions since the last plan."""
        self._unseen_tokens = self._layers.block_tokens * (
            self._layers.hit_tokens < self._layers.block_tokens
        )
        """vLLM does not report a hit in its own cache that is shorter than a block."""

    def _hashes(self, tokens: int) -> int:
        return tokens // self._layers.hash_tokens

    def queued(self, record: SaveRecord) -> None:
        record.proof = self._proofs.arrived(record.request)

    def admitted(self, record: SaveRecord, admission: RequestAdmission) -> None:
        self._admitted.append((record, admission))
        own = record.progress.own_tokens
        reuses = bool(own or self._unseen_tokens)
        origin = self._names.admit(record.request, reuses=reuses, own_hashes=self._hashes(own))
        record.origin = None if record.foreign_load_failed else origin

    def check_admitted(self, scheduled: Collection[str]) -> None:
        """Disables saving for newly admitted requests that build on blocks of unknown origin.

        If a request has more computed tokens than vLLM's prefix cache and our load supply, another
        MultiConnector member has loaded them.
        """
        admitted, self._admitted, names = self._admitted, [], self._names
        for record, admission in admitted:
            request = record.request
            if self._loaders_of is None or request.num_computed_tokens <= admission.end:
                continue
            # A synchronous load is never trusted: it reports a failure only after that step's
            # saves.
            source = "" if request.request_id in scheduled else self._source_of(record)
            if not self._is_trusted(source):
                names.warn_once(
                    "blocks of unknown origin are not saved, nor are the blocks after them"
                )
                names.taint(request, self._hashes(record.progress.own_tokens), source)
                record.origin = None
            elif names.admit(request, reuses=True) is None:
                record.origin = None
            record.foreign_blocks = [block for table in admission.tables for block in table]
        for record, _ in admitted:
            reused = record.progress.own_tokens + self._unseen_tokens
            if record.foreign_blocks:
                reused = max(reused, record.request.num_computed_tokens)
            if names.builds_on_tainted(record.request, self._hashes(reused), self._is_trusted):
                record.origin = None

    def _source_of(self, record: SaveRecord) -> str:
        """Returns the source of what other connectors load for a request, or "" if unknown."""
        assert self._loaders_of is not None
        loaders = set(self._loaders_of(record.request.request_id))
        if not loaders or OtherConnector.UNKNOWN in loaders:
            return ""
        if OtherConnector.ONLY_OTHER not in loaders:
            return THIS_ENGINE
        proof, record.proof = record.proof, None
        return self._proofs.source_of(record.request, proof)

    def _is_trusted(self, source: str) -> bool:
        digest = self._context.keys.digest
        return source == THIS_ENGINE or self._proofs.has_fingerprint(source, digest)

    @staticmethod
    def blocks_failed(record: SaveRecord, blocks: Set[int]) -> None:
        if not blocks.isdisjoint(record.foreign_blocks):
            record.origin, record.foreign_load_failed = None, True

    @staticmethod
    def load_failed(record: SaveRecord) -> None:
        if record.foreign_blocks:
            record.origin, record.foreign_load_failed = None, True

    @staticmethod
    def load_ended(record: SaveRecord) -> None:
        record.foreign_blocks = []

    def savable(self, record: SaveRecord) -> Sequence[bytes]:
        """Returns the hashes of the blocks that the request may save."""
        if record.origin != self._names.origin(record.request):
            record.origin = None
            return ()
        return self._names.savable(record.request)

    def proof(self, record: SaveRecord) -> str | None:
        """Returns the proof that lets a decode engine save this prompt's blocks, or None."""
        request, names = record.request, self._names
        if record.origin != names.origin(request) or names.has_mixed_media(request):
            return None
        return self._proofs.give(request, self._context.keys.digest)
