"""Caches embeddings, and keeps serving them when a node dies.

    python examples/embedding_cache.py

Needs numpy. Uses the cluster that ``p2pkv up`` runs on this machine, or ``--etcd-endpoints``;
otherwise starts its own.
"""

from __future__ import annotations

import argparse
import hashlib
from contextlib import suppress

import numpy as np
from local import endpoints

import p2pkv

MODEL, WIDTH = "minilm@1", 384
WAIT_S = 0.2
"""Waiting longer than this for the cache would cost more than computing."""


def compute(text: str) -> np.ndarray:
    """Stands for the model: the same text gives the same vector."""
    return np.random.default_rng(list(text.encode())).standard_normal(WIDTH, dtype=np.float32)


def embed(kv: p2pkv.Client, texts: list[str]) -> tuple[np.ndarray, int]:
    """Returns a row for each text, and the number of rows that came from the cache."""
    keys = [f"embeddings/{MODEL}/{hashlib.sha256(text.encode()).hexdigest()}" for text in texts]
    rows = np.empty((len(texts), WIDTH), np.float32)
    # With ``within``, the keys of a dead or slow node are misses, so there is no error to catch.
    found = kv.batch_get_tensor(keys, outs=rows, within=WAIT_S)
    missing = [i for i, row in enumerate(found) if row is None]
    for i in missing:
        rows[i] = compute(texts[i])
    # A put that fails costs only a later miss. The living nodes still store their part.
    with suppress(p2pkv.P2PKVError):
        computed = {keys[i]: rows[i] for i in missing}
        kv.batch_put_tensor(computed, write_once=True, ttl=24 * 3600, timeout=WAIT_S)
    return rows, len(texts) - len(missing)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--etcd-endpoints")
    texts = [f"sentence {number}" for number in range(100)]
    with endpoints(parser.parse_args().etcd_endpoints) as etcd, p2pkv.Client(etcd) as kv:
        for _ in range(3):
            print(f"{embed(kv, texts)[1]} of {len(texts)} embeddings came from the cache")


if __name__ == "__main__":
    main()
