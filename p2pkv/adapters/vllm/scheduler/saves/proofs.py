"""Decides whether blocks that another connector in a MultiConnector has loaded may be saved.

Saving blocks that were computed with different weights would give other engines wrong hits. The
blocks must therefore be known to match this engine's weights, in one of two ways:

* vLLM's CPU offloading holds only blocks from this engine's own cache.
* A prefill engine that knows the blocks to be from its own weights adds a *proof* to the request's
  ``kv_transfer_params``. The proof has that engine's fingerprint (a digest of its weights and
  settings) and a digest of the prompt's block hashes, which the decode engine recomputes.

A newly started prefill engine serves requests while it is still hashing its weights, and so before
it knows its final fingerprint. The first blocks that it hands over contain the system prompt, which
later requests build on, so those blocks must become trusted retroactively. A proof therefore names
its *source*, which identifies one engine with one version of its weights. Any later proof from that
source supplies the fingerprint.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from p2pkv.adapters.cache.bounds import REMEMBERED_MAX
from p2pkv.adapters.fingerprint.settings import digest_of
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.identity.media import digest_of_medium

PROOF_PARAM = "p2pkv_origin"
PROOF_CHARACTERS_MAX = 200
PROOF_AGE_MAX_S = 10
"""Older proofs are rejected. NIXL frees a prefill's blocks after 30 s unless the decode engine has
received the request. vLLM 0.32 still reads them afterwards, and may get another prompt's data."""


class OtherConnector(enum.Enum):
    OWN_MEMORY = "vLLM's offloading to the engine's own host memory"
    ONLY_OTHER = "the only connector beside that and ours, which alone can bring a handover"
    UNKNOWN = "any other connector"


LoadersOf = Callable[[str], Sequence[OtherConnector]]
"""Gives the other connectors that take part in the load of a request."""


class HandoverProof(NamedTuple):
    tokens: int
    issued_s: int
    """The wall-clock time of issue."""
    source: str
    fingerprint: str
    names: str
    """The digest of all that the first ``tokens`` depend on, apart from the weights."""

    def __str__(self) -> str:
        return ":".join(map(str, self))

    @classmethod
    def parse(cls, given: Any) -> HandoverProof | None:
        if not isinstance(given, str) or len(given) > PROOF_CHARACTERS_MAX:
            return None
        try:
            tokens, issued_s, source, fingerprint, names = given.split(":")
            return cls(int(tokens), int(issued_s), source, fingerprint, names)
        except ValueError:
            return None


class Proofs:
    """Issues and checks proofs. ``engine`` is a name that no other engine has."""

    def __init__(self, names: BlockNames, engine: str, time_of_day: Callable[[], float]) -> None:
        self._names = names
        self._engine = engine
        self._time_of_day = time_of_day
        self._fingerprints: dict[str, str] = {}
        """The last fingerprint that each source has reported."""

    def give(self, request: Any, fingerprint: str) -> str | None:
        """Returns the proof for a request with trusted blocks, or None if they cannot be hashed."""
        tokens = request.num_prompt_tokens
        if (digest := self._digest(request, tokens)) is None:
            return None
        source = f"{self._engine}.{self._names.origin(request).updates}"
        return str(HandoverProof(tokens, int(self._time_of_day()), source, fingerprint, digest))

    def arrived(self, request: Any) -> HandoverProof | None:
        """Returns a new request's handover proof, or None if it is missing or too old.

        Call it on arrival, since the transferring connector later clears ``do_remote_prefill``.
        """
        params = request.kv_transfer_params or {}
        proof = HandoverProof.parse(params.get(PROOF_PARAM))
        if not (proof and params.get("do_remote_prefill")):
            return None
        if abs(int(self._time_of_day()) - proof.issued_s) > PROOF_AGE_MAX_S:
            self._names.warn_once(
                f"a handover is not saved if it arrives more than {PROOF_AGE_MAX_S} s after its "
                "prefill: check the proxy, and the clocks of both hosts"
            )
            return None
        self._fingerprints.pop(proof.source, None)
        self._fingerprints[proof.source] = proof.fingerprint
        if len(self._fingerprints) > REMEMBERED_MAX:
            del self._fingerprints[next(iter(self._fingerprints))]
        return proof

    def source_of(self, request: Any, proof: HandoverProof | None) -> str:
        """Returns the proof's source if the proof matches the request and covers all transferred
        tokens, and otherwise an empty string."""
        if not (proof and request.num_computed_tokens <= proof.tokens <= request.num_prompt_tokens):
            return ""
        return proof.source if proof.names == self._digest(request, proof.tokens) else ""

    def has_fingerprint(self, source: str, fingerprint: str) -> bool:
        return bool(source) and self._fingerprints.get(source) == fingerprint

    def _digest(self, request: Any, tokens: int) -> str | None:
        names = self._names
        # With speculative decoding, the last block of a prompt may have no hash yet.
        chain, whole = names.for_any_weights(request), max(0, tokens // names.hash_tokens - 1)
        if not names.is_named_whole(request) or whole > len(chain):
            return None
        rest = request.all_token_ids[whole * names.hash_tokens : tokens]
        parts = {
            "blocks": chain[whole - 1].hex() if whole else repr(request.cache_salt),
            "rest": repr(list(map(int, rest))),
            "lora": repr(names.origin(request).lora),
            "media": repr([digest_of_medium(medium) for medium in request.mm_features or ()]),
        }
        return digest_of(parts)
