"""Puts into a request's key what its pages depend on and SGLang's hashes leave out."""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from p2pkv.adapters import checkpoints, sampling
from p2pkv.adapters.settings import HARMLESS_IN_HF_CONFIG, digest_of, flatten
from p2pkv.adapters.sglang import internals
from p2pkv.adapters.tensor_digests import loaded_digest

MARK = "|p2pkv:"
"""Begins each part that is added to a key. A caller's own marks are escaped, so it forges none."""
HARMLESS_IN_LORA_CONFIG = (
    *HARMLESS_IN_HF_CONFIG, "config.peft_version", "config.revision", "config.target_modules",
)  # fmt: skip
"""PEFT writes the target modules in a random order, and the names of the tensors tell them too."""


class RequestKeys:
    """Use it from the scheduler's thread. Every rank gives a request the same key.

    ``sampled``: only a sample of a large LoRA counts.
    """

    def __init__(self, *, sampled: bool = False) -> None:
        self._budget = checkpoints.BUDGET_BYTES if sampled else sampling.WHOLE
        self._loras: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
        """The digest of each loaded LoRA. One that is loaded anew is another object."""

    def complete(self, request: internals.SGLangRequest) -> None:
        key = request.key.replace(MARK, f"{MARK}escaped:")
        if request.lora_id:
            key = f"{MARK}lora:{self._digest(request.lora())}".join(key.rsplit(request.lora_id, 1))
        if media := request.media_beside_tokens():
            key += f"{MARK}media:{digest_of({'media': str(media)})}"
        if request.has_own_embeddings:
            # No such request uses cached pages, but a decode engine offloads its pages by tokens.
            key += f"{MARK}embeddings"
        if key != request.key:
            request.set_key(key)

    def _digest(self, lora: Any) -> str:
        if lora not in self._loras:
            tensors = dict(internals.lora_tensors(lora))
            quota = sampling.quota((t.nbytes for t in tensors.values()), self._budget)
            digests = {name: loaded_digest(tensor, quota) for name, tensor in tensors.items()}
            settings = flatten(internals.lora_settings(lora), HARMLESS_IN_LORA_CONFIG)
            self._loras[lora] = digest_of(digests | settings)
        return self._loras[lora]
