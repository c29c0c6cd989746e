"""Lets the ranks that schedule the same requests exchange small values."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from itertools import accumulate, pairwise
from typing import Any, TypeVar, cast

T = TypeVar("T")


class Ranks:
    """All ranks must make the same calls in the same order, on their scheduler's thread.

    ``params`` is SGLang's CacheInitParams. Values are pickled, since they pass only between the
    processes of one engine, as SGLang's own requests do.
    """

    def __init__(self, params: Any) -> None:
        import torch.distributed as distributed

        groups = [params.attn_cp_cache_group, params.attn_tp_cache_group]
        if not any(group is not None for group in groups):
            groups = [params.tp_cache_group]
        self._groups = [g for g in groups if g is not None and distributed.get_world_size(g) > 1]
        self.own, self.count = 0, 1
        for group in self._groups:
            size = distributed.get_world_size(group)
            self.own, self.count = self.own * size + distributed.get_rank(group), self.count * size

    def exchange(self, value: T | None) -> list[T | None]:
        """Returns the value of each rank. It takes a single small reduction if all are None."""
        if self.count == 1:
            return [value]
        import torch

        data = b"" if value is None else pickle.dumps(value)
        sizes = torch.zeros(self.count, dtype=torch.int64, device="cpu")
        sizes[self.own] = len(data)
        ends = [0, *accumulate(self._summed(sizes).tolist())]
        if not ends[-1]:
            return [None] * self.count
        whole = bytearray(ends[-1])
        whole[ends[self.own] : ends[self.own + 1]] = data
        self._summed(torch.frombuffer(whole, dtype=torch.uint8))
        return [pickle.loads(whole[a:b]) if a < b else None for a, b in pairwise(ends)]

    def from_leader(self, decide: Callable[[], T]) -> T:
        """Calls ``decide`` on the first rank, and returns its result on all."""
        return cast(T, self.exchange(decide() if self.own == 0 else None)[0])

    def _summed(self, tensor: Any) -> Any:
        import torch.distributed as distributed

        for group in self._groups:
            distributed.all_reduce(tensor, group=group)
        return tensor
