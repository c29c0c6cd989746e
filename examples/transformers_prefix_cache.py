"""The prefix cache of a Hugging Face model, stored in p2pkv and reused by another process.

    python examples/transformers_prefix_cache.py

Needs torch and transformers (``pip install '.[transformers]'``). One process runs a small Llama
over a prompt and stores the KV cache of its first 160 tokens, block by block. Another process finds
those blocks by prefix, fetches them in one batch, runs the model over the other 40 tokens only, and
shows that the logits match those of the whole prompt. Uses the cluster that ``p2pkv up`` runs on
this machine, or ``--etcd-endpoints``; otherwise starts its own.

``PrefixCache`` is the part to copy. ``scripts/demo`` uses it with a real model.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import time
from typing import Any

if __name__ == "__main__":
    from needs import require

    require("torch", "transformers", description=__doc__)

import torch
import transformers
from packaging.version import Version
from transformers import DynamicCache, DynamicLayer, LlamaConfig, LlamaForCausalLM

import p2pkv
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import BlockKeys, Fingerprint

if Version(transformers.__version__) < Version("5.27"):  # Its models may ignore `cache=`.
    raise ImportError(f"transformers {transformers.__version__} is too old: install 5.27 or later")

LAYERS, HEADS, DIMENSION, BLOCK = 2, 2, 32, 16
PROMPT_TOKENS, PREFIX_TOKENS = 200, 160
NAME = "example-llama@0"
CLOSE = 1e-4
"""How far logits may differ that were added up in another order."""
PATIENT = CacheConfig(lookup_timeout_s=2.0, transfer_timeout_s=5.0)


class PrefixCache:
    """Saves and loads the KV cache of a causal model. ``tokens`` is always a batch of one.

    ``name`` must change whenever the model's weights or configuration do. Raises ValueError for a
    model whose cache cannot be split into blocks, such as one with sliding windows.
    """

    def __init__(self, kv: Cache, model: Any, name: str, block_tokens: int = BLOCK) -> None:
        self._kv, self._model, self._block = kv, model, block_tokens
        self._shapes = block_shapes(model, block_tokens)
        dtype = str(model.dtype).removeprefix("torch.")
        self._keys = BlockKeys(
            Fingerprint(model=name, dtype=dtype, block_tokens=block_tokens, layout="layers")
        )

    def keys(self, tokens: torch.Tensor) -> list[bytes]:
        """Returns the key of each whole block. Its hash covers its tokens and all before them."""
        chain, last, ids = [], b"", tokens[0].cpu().numpy()
        for end in range(self._block, len(ids) + 1, self._block):
            last = hashlib.sha256(last + ids[end - self._block : end].tobytes()).digest()
            chain.append(last)
        return self._keys.of(chain)

    def save(self, tokens: torch.Tensor, cache: Any) -> list[Any]:
        """Stores the tokens' whole blocks. Returns for each its number of copies, or an error."""
        keys = self.keys(tokens)
        if cache.get_seq_length() < len(keys) * self._block:
            raise ValueError(
                f"the cache has {cache.get_seq_length()} of {tokens.shape[1]} tokens: "
                "pass only the tokens that the model has processed"
            )
        parts = [states.cpu().split(self._block, dim=2) for states in states_of(cache)]
        blocks = [torch.cat([part[i].flatten() for part in parts]) for i in range(len(keys))]
        return self._kv.store(keys, [bytes_of(block) for block in blocks], write_once=True)

    def load(self, tokens: torch.Tensor) -> Any:
        """Returns a cache with the longest stored prefix of the tokens, which may be empty."""
        model, lengths = self._model, [shape.numel() for shape in self._shapes]
        keys = self.keys(tokens[:, :-1])  # The model needs one token to compute logits from.
        found = self._kv.match(keys)
        blocks = torch.empty((found, sum(lengths)), dtype=model.dtype)
        sizes = self._kv.load(keys[:found], [bytes_of(block) for block in blocks])
        usable = next((i for i, size in enumerate(sizes) if size != blocks[i].nbytes), found)
        cache = DynamicCache(config=model.config)
        if usable:
            parts = blocks[:usable].to(model.device).split(lengths, dim=1)
            states = [
                torch.cat(part.unflatten(1, shape).unbind(), dim=2)
                for part, shape in zip(parts, self._shapes, strict=True)
            ]
            for layer in range(len(states) // 2):
                cache.update(states[2 * layer], states[2 * layer + 1], layer)
        return cache


@torch.no_grad()
def block_shapes(model: Any, block_tokens: int) -> list[torch.Size]:
    """Returns the shape of one block of each tensor in the model's cache.

    Model configs have no common fields for these shapes, so this runs the model on one token.
    """
    name = type(model).__name__
    if any(getattr(m, "rope_type", None) in ("dynamic", "longrope") for m in model.modules()):
        raise ValueError(
            f"{name} is not supported: its RoPE scaling depends on the prompt's length, so prompts "
            "with the same prefix can have different keys"
        )
    output = model(torch.zeros((1, 1), dtype=torch.long, device=model.device), use_cache=True)
    cache = getattr(output, "cache", None)
    if type(cache) is not DynamicCache or {type(layer) for layer in cache.layers} != {DynamicLayer}:
        raise ValueError(
            f"{name} is not supported: all layers must use full attention. For sliding windows or "
            "recurrent state, use the adapter for vLLM or SGLang"
        )
    return [torch.Size((1, s.shape[1], block_tokens, s.shape[3])) for s in states_of(cache)]


def states_of(cache: Any) -> list[torch.Tensor]:
    """Returns the keys and the values of each layer, shaped (batch, heads, tokens, head size)."""
    return [states for layer in cache.layers for states in (layer.keys, layer.values)]


def bytes_of(block: torch.Tensor) -> Any:
    """Returns a view of the block's memory, also for types that numpy lacks."""
    return block.view(torch.uint8).numpy()


def make_model() -> Any:
    """The same weights in every process."""
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=512,
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=LAYERS,
        num_attention_heads=4,
        num_key_value_heads=HEADS,
        head_dim=DIMENSION,
        max_position_embeddings=4096,
        initializer_range=0.2,
    )
    return LlamaForCausalLM(config).eval()


def make_prompt() -> torch.Tensor:
    return torch.randint(0, 512, (1, PROMPT_TOKENS), generator=torch.Generator().manual_seed(1))


@torch.no_grad()
def store(kv: Cache) -> None:
    model, prompt = make_model(), make_prompt()
    cache = DynamicCache(config=model.config)
    model(prompt[:, :PREFIX_TOKENS], cache=cache)
    outcomes = PrefixCache(kv, model, NAME).save(prompt[:, :PREFIX_TOKENS], cache)
    failed = [outcome for outcome in outcomes if not isinstance(outcome, int)]
    if failed:
        raise SystemExit(f"{len(failed)} of {len(outcomes)} blocks are not stored: {failed[0]}")
    print(f"process {os.getpid()}: {len(outcomes)} blocks stored")


@torch.no_grad()
def load(kv: Cache) -> None:
    model, prompt = make_model(), make_prompt()
    prefixes = PrefixCache(kv, model, NAME)
    keys = prefixes.keys(prompt[:, :PREFIX_TOKENS])
    begin = time.perf_counter()
    cache = prefixes.load(prompt)
    took = time.perf_counter() - begin
    tokens = cache.get_seq_length()
    print(
        f"process {os.getpid()}: {tokens // BLOCK} of {len(keys)} blocks found and fetched, "
        f"{took * 1e3:.1f} ms"
    )
    if not tokens:
        raise SystemExit(f"nothing to reuse: {kv.why_miss(keys[0]).text}")
    mine = model(prompt[:, tokens:], cache=cache).logits
    truth = model(prompt).logits[:, tokens:]
    wrong = DynamicCache(config=model.config)
    for layer in range(LAYERS):
        wrong.update(*torch.zeros(2, 1, HEADS, tokens, DIMENSION), layer)
    zeroed = model(prompt[:, tokens:], cache=wrong).logits
    difference = (mine - truth).abs().max().item()
    print(
        f"logits of the other {PROMPT_TOKENS - tokens} tokens, with the fetched cache and all "
        f"computed: largest difference {difference:.1e}; with a cache of zeros "
        f"{(zeroed - truth).abs().max().item():.1f}"
    )
    if difference > CLOSE:
        raise SystemExit(f"the logits differ by more than {CLOSE}")
    print("equal")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--etcd-endpoints", help="comma-separated etcd endpoints of a running cluster"
    )
    parser.add_argument(
        "--step", choices=["store", "load"], help="run only this step, in this process"
    )
    args = parser.parse_args()
    if args.step:
        client = p2pkv.Client(args.etcd_endpoints.split(","))
        with Cache(client, PATIENT, owned=True) as kv:
            kv.connect(30.0)
            {"store": store, "load": load}[args.step](kv)
        return
    from local import endpoints

    with endpoints(args.etcd_endpoints) as etcd:
        for step in ("store", "load"):
            again = [sys.executable, __file__, f"--step={step}", "--etcd-endpoints", ",".join(etcd)]
            if subprocess.run(again, check=False).returncode:
                raise SystemExit(f"{step} failed")


if __name__ == "__main__":
    main()
