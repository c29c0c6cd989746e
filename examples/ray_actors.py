"""Ray actors contribute memory and exchange tensors, and the job ends without losing a value.

    python examples/ray_actors.py

Needs ray and numpy. Uses the cluster that ``p2pkv up`` runs on this machine, or
``--etcd-endpoints``; otherwise starts its own.
"""

from __future__ import annotations

import argparse

if __name__ == "__main__":
    from needs import require

    require("numpy", "ray", description=__doc__)

import numpy as np
import ray
from local import endpoints

import p2pkv

WORKERS, TENSORS, SHAPE = 2, 100, (64, 256)


def key_of(worker: int, number: int) -> str:
    return f"activations/{worker}/{number}"


@ray.remote(num_cpus=0)
class Worker:
    def __init__(self, rank: int, config: p2pkv.NodeConfig) -> None:
        self.rank, self.node = rank, p2pkv.NodeThread(config)
        self.node.start()
        self.kv = self.node.client()

    def produce(self) -> None:
        for number in range(TENSORS):
            self.kv.put_tensor(key_of(self.rank, number), np.full(SHAPE, number, np.float32))

    def consume(self, other: int) -> float:
        return float(sum(self.kv.get_tensor(key_of(other, n)).mean() for n in range(TENSORS)))

    def leave(self) -> None:
        self.node.leave()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--etcd-endpoints", help="comma-separated endpoints of a cluster's etcd")
    with endpoints(parser.parse_args().etcd_endpoints, nodes=1) as etcd:
        shared = {"etcd": {"endpoints": etcd}, "memory_limit_bytes": 256 << 20}
        workers = [
            Worker.remote(rank, p2pkv.NodeConfig(node_id=f"worker-{rank}", **shared))
            for rank in range(WORKERS)
        ]
        try:
            ray.get([worker.produce.remote() for worker in workers])
            sums = [w.consume.remote((rank + 1) % WORKERS) for rank, w in enumerate(workers)]
            print("each worker has read the next one's tensors:", ray.get(sums))
        finally:
            # Ray may kill the actors when this program ends, so they hand their values over first.
            ray.get([worker.leave.remote() for worker in workers])
        with p2pkv.Client(etcd) as kv:
            keys = [key_of(rank, n) for rank in range(WORKERS) for n in range(TENSORS)]
            print(f"{sum(kv.batch_exists(keys))} of {len(keys)} tensors have outlived the workers")


if __name__ == "__main__":
    main()
