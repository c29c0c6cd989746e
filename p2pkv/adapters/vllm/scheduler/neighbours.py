"""Decides whether blocks that another member of a MultiConnector loads may be saved. Pure.

They may if they are known to come from this engine's weights, in one of two ways:

* vLLM's offloading to host memory holds only what this very engine has had in its cache.
* A prefill engine that would have saved the prompt itself adds a *proof* to the request's
  ``kv_transfer_params``. It is a digest of its fingerprint and of the prompt's names, which the
  decode engine makes again from its own.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import Any

from p2pkv.adapters.settings import digest_of
from p2pkv.adapters.vllm.identity.block_names import BlockNames
from p2pkv.adapters.vllm.identity.media import digest_of_medium

PROOF_PARAM = "p2pkv_origin"
"""It holds the prompt's tokens, a colon, and the digest."""


class Neighbour(enum.Enum):
    OWN_MEMORY = "vLLM's offloading to the engine's own host memory"
    ONLY_OTHER = "the only connector beside that and ours, which alone can bring a handover"
    UNKNOWN = "any other connector"


LoadersOf = Callable[[str], Sequence[Neighbour]]
"""Gives the other connectors that take part in the load of a request."""


def proof(request: Any, tokens: int, fingerprint: str, names: BlockNames) -> str | None:
    """Returns the proof for the first tokens of a request, or None if they have no names."""
    chain, whole = names.of(request), max(0, tokens // names.hash_tokens - 1)
    if not names.is_named_whole(request) or whole > len(chain):
        return None
    # With speculative decoding, the last block of a prompt may have no hash yet.
    rest = request.all_token_ids[whole * names.hash_tokens : tokens]
    parts = {
        "fingerprint": fingerprint,
        "blocks": chain[whole - 1].hex() if whole else repr(request.cache_salt),
        "rest": repr(list(map(int, rest))),
        "lora": repr(names.origin(request).lora),
        "media": repr([digest_of_medium(medium) for medium in request.mm_features or ()]),
    }
    return f"{tokens}:{digest_of(parts)}"


def is_proven(request: Any, given: Any, fingerprint: str, names: BlockNames) -> bool:
    """Returns True if the ``given`` proof covers all tokens that the request is being handed."""
    tokens = str(given).partition(":")[0][:12]
    if not (tokens.isascii() and tokens.isdecimal()):
        return False
    if not request.num_computed_tokens <= int(tokens) <= request.num_prompt_tokens:
        return False
    return bool(given == proof(request, int(tokens), fingerprint, names))
