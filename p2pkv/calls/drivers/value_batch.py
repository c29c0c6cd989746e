"""The arguments of a batch of puts or gets, in one form for all kinds, so that it can be split."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from p2pkv import _native
from p2pkv.calls.drivers.fast_path import GET, PUT, PUT_PARTS, Buffers, FastPath, Outcome
from p2pkv.calls.operations.client_calls import Operations
from p2pkv.clock import Seconds
from p2pkv.protocol.requests import Operation, PartialResult

_sizes: Final = _native.builtin("p2pkv_memory_sizes")


class ValueBatch(msgspec.Struct):
    """``kind`` is GET, PUT or PUT_PARTS, and the other fields are as for ``FastPath``."""

    kind: int
    keys: list[Any]
    buffers: Buffers
    options: Any = None
    ranges: list[Any] | None = None

    def begin(self, direct: FastPath, timeout: Seconds | None) -> Outcome:
        buffers: Any = self.buffers
        if self.kind == GET:
            return direct.read(GET, self.keys, buffers, timeout, self.options, self.ranges)
        return direct.put(self.kind, self.keys, buffers, self.options, timeout)

    def rest(
        self, ops: Operations, timeout: Seconds | None, begun: PartialResult | None
    ) -> Operation[list[Any]]:
        """Returns the operation that does what ``begin`` has left."""
        keys, buffers, options = self.keys, self.buffers, self.options
        if buffers is None:
            return ops.batch_get(keys, timeout, begun, options)
        if callable(buffers):
            return ops.batch_get_fresh(ops.stored_keys(keys), buffers, timeout, begun, options)
        if self.kind == GET:
            return ops.batch_get_into(keys, buffers, timeout, self.ranges, begun, options)
        if self.kind == PUT:
            return ops.batch_put(zip(keys, buffers, strict=True), options, timeout, begun)
        return ops.batch_put_from(keys, buffers, options, timeout, begun)

    def sizes(self, ops: Operations) -> list[int] | None:
        """Returns the size of each buffer, or None if the operation has to check one of them."""
        is_get = self.kind == GET
        takes_parts = is_get or self.kind == PUT_PARTS
        sizes: list[int] | None = _sizes(self.buffers, ops.memory.pools, is_get, takes_parts)
        return sizes if sizes and len(sizes) == len(self.keys) else None

    def some(self, items: Sequence[int]) -> ValueBatch:
        """Returns the batch of the keys at these positions."""

        def of(each: Any) -> Any:
            return [each[i] for i in items] if isinstance(each, list) else each

        return ValueBatch(self.kind, of(self.keys), of(self.buffers), self.options, of(self.ranges))
