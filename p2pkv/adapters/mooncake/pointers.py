"""The Mooncake API's pointer methods: zero-copy, batch and ranged I/O on registered memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from numbers import Integral
from typing import Any

from p2pkv.adapters.cache.sizes import size_of
from p2pkv.adapters.mooncake.codes import codes, put_codes, sizes
from p2pkv.adapters.mooncake.memory import Memory
from p2pkv.adapters.mooncake.types import RangedReadSnapshot, ReplicateConfig
from p2pkv.adapters.mooncake.values import ValueCalls
from p2pkv.client_access import COPY_STREAM
from p2pkv.errors import InvalidArgument, P2PKVError

Addresses = Sequence[int]


class PointerCalls(ValueCalls):
    """Pointer-based methods. An unregistered address fails with -600, for that key only."""

    def register_buffer(self, buffer_ptr: int, size: int) -> int:
        """Registers host or GPU memory, so that addresses within it can be used.

        Returns 0, or -600 if the memory is neither, or overlaps registered memory. Calls do not
        wait for the caller's CUDA streams, and all their copies have finished when they return.
        """
        try:
            self._memory.register_address(buffer_ptr, size, self._ready().client)
        except P2PKVError as e:
            return self._refuse("register_buffer", e)
        return 0

    def unregister_buffer(self, buffer_ptr: int) -> int:
        """Unregisters memory. Returns 0, or -600 if no registered memory begins at this address."""
        try:
            self._memory.unregister(buffer_ptr)
        except P2PKVError as e:
            return self._refuse("unregister_buffer", e)
        return 0

    # -- one key

    def put_from(
        self, key: str, buffer_ptr: int, size: int, config: ReplicateConfig | None = None
    ) -> int:
        """Stores the ``size`` bytes at this address, as ``put`` does."""
        return self.batch_put_from([key], [buffer_ptr], [size], config)[0]

    def upsert_from(
        self, key: str, buffer_ptr: int, size: int, config: ReplicateConfig | None = None
    ) -> int:
        """Works like ``put_from``, but replaces an existing value."""
        return self.batch_upsert_from([key], [buffer_ptr], [size], config)[0]

    def put_from_with_metadata(
        self,
        key: str,
        buffer_ptr: int,
        metadata_buffer_ptr: int,
        size: int,
        metadata_size: int,
        config: ReplicateConfig | None = None,
    ) -> int:
        """Stores the metadata followed by the data as one value, as ``put`` does."""
        return self.batch_put_from_multi_buffers(
            [key], [[metadata_buffer_ptr, buffer_ptr]], [[metadata_size, size]], config
        )[0]

    def get_into(self, key: str, buffer_ptr: int, size: int) -> int:
        """Copies a value to this address, and returns its size.

        It returns a negative code on failure, also if the value is larger than ``size``.
        """
        return self.batch_get_into([key], [buffer_ptr], [size])[0]

    # -- batches

    def batch_put_from(
        self,
        keys: Sequence[str],
        buffer_ptrs: Addresses,
        sizes: Sequence[int],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        """Runs ``put_from`` for many keys, and returns the code of each."""
        return self._put_from("batch_put_from", keys, buffer_ptrs, sizes, config, True)

    def batch_upsert_from(
        self,
        keys: Sequence[str],
        buffer_ptrs: Addresses,
        sizes: Sequence[int],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        """Runs ``upsert_from`` for many keys, and returns the code of each."""
        return self._put_from("batch_upsert_from", keys, buffer_ptrs, sizes, config, False)

    def _put_from(
        self,
        what: str,
        keys: Sequence[str],
        buffer_ptrs: Sequence[Any],
        sizes: Sequence[Any],
        config: ReplicateConfig | None,
        if_absent: bool,
    ) -> list[int]:
        outcomes = self._batch(
            what, keys, (buffer_ptrs, sizes), self._source, self._storing(config, if_absent)
        )
        return put_codes(outcomes, if_absent)

    def batch_get_into(
        self, keys: Sequence[str], buffer_ptrs: Addresses, sizes: Sequence[int]
    ) -> list[int]:
        """Runs ``get_into`` for many keys, and returns the size or code of each."""
        return self._get_into("batch_get_into", keys, buffer_ptrs, sizes)

    def _get_into(
        self, what: str, keys: Sequence[str], buffer_ptrs: Sequence[Any], room: Sequence[Any]
    ) -> list[int]:
        outcomes = self._batch(
            what,
            keys,
            (buffer_ptrs, room),
            self._target,
            lambda cache, names, targets: cache.load(names, targets, stream=COPY_STREAM),
        )
        return sizes(outcomes)

    # -- several buffers a key

    def batch_put_from_multi_buffers(
        self,
        keys: Sequence[str],
        all_buffer_ptrs: Sequence[Addresses],
        all_sizes: Sequence[Sequence[int]],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        """Stores values that each span several buffers, and returns the code of each."""
        what = "batch_put_from_multi_buffers"
        return self._put_from(what, keys, all_buffer_ptrs, all_sizes, config, True)

    def batch_get_into_multi_buffers(
        self,
        keys: Sequence[str],
        all_buffer_ptrs: Sequence[Addresses],
        all_sizes: Sequence[Sequence[int]],
        prefer_alloc_in_same_node: bool = False,
    ) -> list[int]:
        """Scatters each value over several buffers, and returns the size or code of each."""
        return self._get_into("batch_get_into_multi_buffers", keys, all_buffer_ptrs, all_sizes)

    # -- addresses to memory

    def _source(self, address: Any, size: Any) -> Memory:
        place = self._target(address, size)
        self._check_size(len(place) if isinstance(place, memoryview) else size_of(place))
        return place

    def _target(self, address: Any, size: Any) -> Memory:
        """Returns the registered memory at one address, or at several. Raises InvalidArgument."""
        if isinstance(address, (int, Integral)):  # int first: it is the faster check
            return self._memory.at(int(address), size)
        return self._memory.at_each(address, size)

    # -- ranges of values

    def get_into_ranges(
        self,
        buffer_ptrs: Addresses,
        all_keys: Sequence[Sequence[str]],
        all_dst_offsets: Sequence[Sequence[Sequence[int]]],
        all_src_offsets: Sequence[Sequence[Sequence[int]]],
        all_sizes: Sequence[Sequence[Sequence[int]]],
    ) -> list[list[list[int]]]:
        """Copies byte ranges of values into buffers.

        Each range copies ``size`` bytes from ``src_offset`` in the value to ``dst_offset`` in the
        buffer. The offsets, sizes and result are indexed as ``[buffer][key][range]``. Each result
        is the number of bytes copied, or a negative error code.

        Other calls state the size of their target. This one does not, so as in Mooncake, a range
        must end within the registered buffer that its pointer is in.
        """
        results = _frame(all_keys, all_dst_offsets, all_src_offsets, all_sizes)
        lists = (all_keys, all_dst_offsets, all_src_offsets, all_sizes)
        if any(len(each) != len(buffer_ptrs) for each in lists):
            return results
        ranges = list(_ranges(results, buffer_ptrs, *lists))
        outcomes = self._read_ranges(
            "get_into_ranges",
            [r[3] for r in ranges],
            [r[4] for r in ranges],
            [r[5] for r in ranges],
            self._memory.in_buffer,
        )
        for (buffer, key, i, *_), outcome in zip(ranges, outcomes, strict=True):
            results[buffer][key][i] = outcome
        return results

    def prepare_get_into_ranges_snapshot(self, keys: Sequence[str]) -> RangedReadSnapshot:
        """Returns a snapshot for ``get_into_ranges_from_snapshot``, without contacting a node."""
        return RangedReadSnapshot()

    def get_into_ranges_from_snapshot(
        self,
        snapshot: RangedReadSnapshot,
        buffer_ptrs: Addresses,
        all_keys: Sequence[Sequence[str]],
        all_dst_offsets: Sequence[Sequence[Sequence[int]]],
        all_src_offsets: Sequence[Sequence[Sequence[int]]],
        all_sizes: Sequence[Sequence[Sequence[int]]],
    ) -> list[list[list[int]]]:
        """Like ``get_into_ranges``. The snapshot is ignored, so current values are read."""
        return self.get_into_ranges(
            buffer_ptrs, all_keys, all_dst_offsets, all_src_offsets, all_sizes
        )

    def _read_ranges(
        self,
        what: str,
        keys: Sequence[str],
        places: Sequence[tuple[Any, ...]],
        sources: Sequence[tuple[int, int]],
        view: Callable[..., Memory],
    ) -> list[int]:
        """Copies (offset, size) ranges of values to the targets ``view(*place)``.

        Returns each range's byte count or negative error code.
        """

        def prepare(place: tuple[Any, ...], source: tuple[int, int]) -> tuple[Any, Any]:
            if min(source) < 0:
                raise InvalidArgument(f"range {source}: must not be negative")
            return view(*place), source

        outcomes = self._batch(
            what,
            keys,
            (places, sources),
            prepare,
            lambda cache, names, prepared: cache.load(
                names,
                [target for target, _ in prepared],
                ranges=[r for _, r in prepared],
                stream=COPY_STREAM,
            ),
        )
        return sizes(outcomes)


_BAD = codes([InvalidArgument()])[0]


def _frame(
    all_keys: Sequence[Any], *lists: Sequence[Sequence[Sequence[int]]]
) -> list[list[list[int]]]:
    """Returns the ``[buffer][key][range]`` result lists, initialized to INVALID_PARAMS.

    If the argument lists disagree on a key's number of ranges, the largest number is used.
    """
    frame = []
    for b, keys in enumerate(all_keys):
        of_buffer = [each[b] for each in lists if b < len(each)]
        rows = []
        for k in range(len(keys)):
            ranges = max((len(each[k]) for each in of_buffer if k < len(each)), default=0)
            rows.append([_BAD] * ranges)
        frame.append(rows)
    return frame


def _ranges(
    results: list[list[list[int]]],
    buffer_ptrs: Addresses,
    all_keys: Sequence[Sequence[str]],
    all_dst: Sequence[Sequence[Sequence[int]]],
    all_src: Sequence[Sequence[Sequence[int]]],
    all_sizes: Sequence[Sequence[Sequence[int]]],
) -> Iterator[tuple[int, int, int, str, tuple[int, int, int], tuple[int, int]]]:
    """Yields the requested ranges, skipping buffers and keys whose lists differ in length.

    Each item is (buffer index, key index, range index, key, (pointer, offset, size) of the target,
    (offset, size) in the value).
    """
    for b, pointer in enumerate(buffer_ptrs):
        if not len(all_keys[b]) == len(all_dst[b]) == len(all_src[b]) == len(all_sizes[b]):
            continue
        for k, name in enumerate(all_keys[b]):
            dst, src, room = all_dst[b][k], all_src[b][k], all_sizes[b][k]
            if not len(dst) == len(src) == len(room):
                continue
            for i, (to, start, size) in enumerate(zip(dst, src, room, strict=True)):
                yield b, k, i, name, (pointer, to, size), (start, size)
