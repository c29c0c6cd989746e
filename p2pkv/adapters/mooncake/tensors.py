"""The Mooncake API's methods that store and load tensors, whole or as tensor-parallel shards."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pkv.adapters.cache import Cache
from p2pkv.adapters.mooncake.base import NOTHING, Saving
from p2pkv.adapters.mooncake.codes import codes, put_codes
from p2pkv.adapters.mooncake.gpu_memory import tensor_at
from p2pkv.adapters.mooncake.sessions import SessionCalls
from p2pkv.adapters.mooncake.types import ReplicateConfig
from p2pkv.client_access import COPY_STREAM, HEADER_BYTES_MAX, arrays, cuda, decode, measure
from p2pkv.errors import InvalidArgument, Miss, P2PKVError


class MooncakeTensorCalls(SessionCalls):
    """Tensor methods. They use torch if it is installed, and numpy otherwise.

    A result of ``None`` means a miss or a failure. Tensors are stored with dtype, shape and
    strides, in p2pkv's format (``Client.put_tensor``). A tensor-parallel shard has the key
    ``<key>_tp_<rank>``.
    """

    def put_tensor(self, key: str, tensor: Any) -> int:
        """Stores a tensor unless the key exists, and returns 0 or a code."""
        return self._put_tensors("put_tensor", [key], [tensor])[0]

    def batch_put_tensor(self, keys: Sequence[str], tensors_list: Sequence[Any]) -> list[int]:
        """Runs ``put_tensor`` for many keys."""
        return self._put_tensors("batch_put_tensor", keys, tensors_list)

    def pub_tensor(self, key: str, tensor: Any, config: ReplicateConfig | None = None) -> int:
        """Works like ``put_tensor``, with a configuration."""
        return self._put_tensors("pub_tensor", [key], [tensor], config)[0]

    def batch_pub_tensor(
        self,
        keys: Sequence[str],
        tensors_list: Sequence[Any],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        """Runs ``pub_tensor`` for many keys."""
        return self._put_tensors("batch_pub_tensor", keys, tensors_list, config)

    def upsert_tensor(self, key: str, tensor: Any) -> int:
        """Works like ``put_tensor``, but replaces an existing value."""
        return self._put_tensors("upsert_tensor", [key], [tensor], replace=True)[0]

    def batch_upsert_tensor(self, keys: Sequence[str], tensors_list: Sequence[Any]) -> list[int]:
        """Runs ``upsert_tensor`` for many keys."""
        return self._put_tensors("batch_upsert_tensor", keys, tensors_list, replace=True)

    def upsert_pub_tensor(
        self, key: str, tensor: Any, config: ReplicateConfig | None = None
    ) -> int:
        """Works like ``pub_tensor``, but replaces an existing value."""
        return self._put_tensors("upsert_pub_tensor", [key], [tensor], config, replace=True)[0]

    def batch_upsert_pub_tensor(
        self,
        keys: Sequence[str],
        tensors_list: Sequence[Any],
        config: ReplicateConfig | None = None,
    ) -> list[int]:
        """Runs ``upsert_pub_tensor`` for many keys."""
        return self._put_tensors(
            "batch_upsert_pub_tensor", keys, tensors_list, config, replace=True
        )

    def get_tensor(self, key: str) -> Any:
        """Returns the stored tensor, or None for a miss or a failure."""
        return self.batch_get_tensor([key])[0]

    def batch_get_tensor(self, keys: Sequence[str]) -> list[Any]:
        """Runs ``get_tensor`` for many keys."""
        framework = _framework()

        def fetch(cache: Cache, names: list[bytes], _: list[Any]) -> Sequence[Any]:
            timeout = cache.config.unsized_timeout_s
            return cache.read(
                names,
                lambda items: cache.client.batch_get_tensor(
                    [names[i] for i in items], framework=framework, timeout=timeout
                ),
            )

        outcomes = self._batch("get_tensor", keys, NOTHING, None, fetch)
        return [None if isinstance(o, P2PKVError) else o for o in outcomes]

    def _put_tensors(
        self,
        what: str,
        keys: Sequence[str],
        tensors: Sequence[Any],
        config: ReplicateConfig | None = None,
        replace: bool = False,
    ) -> list[int]:
        def put(cache: Cache, names: list[bytes], values: list[Any]) -> Sequence[Any]:
            options = {"if_absent": not replace, **self._options(config)}
            timeout = cache.patience(sum(arrays.memory_of(v).layout.nbytes for v in values))
            return cache.ask(
                names,
                lambda items: cache.client.batch_put_tensor(
                    [(names[i], values[i]) for i in items], timeout=timeout, **options
                ),
            )

        return put_codes(self._batch(what, keys, (tensors,), _storable, put), not replace)

    # -- in the caller's memory

    def get_tensor_into_cuda(self, key: str, tensor: Any) -> int:
        """Copies into a tensor of the same dtype and shape, on a GPU or not.

        Returns 0 or a code.
        """
        return self.batch_get_tensor_into_cuda([key], [tensor])[0]

    def batch_get_tensor_into_cuda(self, keys: Sequence[str], tensors: Sequence[Any]) -> list[int]:
        """Runs ``get_tensor_into_cuda`` for many keys. All tensors must be on one device."""

        def fetch(cache: Cache, names: list[bytes], outs: list[Any]) -> Sequence[Any]:
            timeout = cache.patience(sum(arrays.memory_of(v).layout.nbytes for v in outs))
            return cache.read(
                names,
                lambda items: cache.client.batch_get_tensor(
                    [names[i] for i in items], outs=[outs[i] for i in items], timeout=timeout
                ),
            )

        outcomes = self._batch("get_tensor_into_cuda", keys, (tensors,), _storable, fetch)
        return codes(Miss() if o is None else o for o in outcomes)

    def get_tensor_into(self, key: str, buffer_ptr: int, size: int) -> Any:
        """Copies a tensor with its header into registered memory.

        Returns a tensor backed by that memory, or None. The tensor is valid as long as the memory
        is.
        """
        return self.batch_get_tensor_into([key], [buffer_ptr], [size])[0]

    def batch_get_tensor_into(
        self, keys: Sequence[str], buffer_ptrs: Sequence[int], sizes: Sequence[int]
    ) -> list[Any]:
        """Runs ``get_tensor_into`` for many keys. Lists of unequal lengths give -600 for each."""
        framework = _framework()

        def fetch(cache: Cache, names: list[bytes], places: list[Any]) -> list[Any]:
            targets = [self._memory.at(*place) for place in places]
            outcomes = cache.load(names, targets, stream=COPY_STREAM)
            loaded = {i: (places[i][0], n) for i, n in enumerate(outcomes) if isinstance(n, int)}
            for i, head in zip(loaded, self._heads(list(loaded.values())), strict=True):
                outcomes[i] = _over(framework, names[i], head, targets[i], outcomes[i])
            return outcomes

        outcomes = self._batch("get_tensor_into", keys, (buffer_ptrs, sizes), self._checked, fetch)
        if not len(keys) == len(buffer_ptrs) == len(sizes):
            return codes(outcomes)
        return [None if isinstance(o, P2PKVError) else o for o in outcomes]

    def put_tensor_from(self, key: str, buffer_ptr: int, size: int) -> int:
        """Stores a tensor in the layout that ``get_tensor_into`` writes. Returns 0 or a code."""
        return self.batch_put_tensor_from([key], [buffer_ptr], [size])[0]

    def batch_put_tensor_from(
        self, keys: Sequence[str], buffer_ptrs: Sequence[int], sizes: Sequence[int]
    ) -> list[int]:
        """Runs ``put_tensor_from`` for many keys."""
        return self._put_tensors_from("put_tensor_from", keys, buffer_ptrs, sizes, False)

    def upsert_tensor_from(self, key: str, buffer_ptr: int, size: int) -> int:
        """Works like ``put_tensor_from``, but replaces an existing value."""
        return self.batch_upsert_tensor_from([key], [buffer_ptr], [size])[0]

    def batch_upsert_tensor_from(
        self, keys: Sequence[str], buffer_ptrs: Sequence[int], sizes: Sequence[int]
    ) -> list[int]:
        """Runs ``upsert_tensor_from`` for many keys."""
        return self._put_tensors_from("upsert_tensor_from", keys, buffer_ptrs, sizes, True)

    def _put_tensors_from(
        self,
        what: str,
        keys: Sequence[str],
        buffer_ptrs: Sequence[int],
        sizes: Sequence[int],
        replace: bool,
    ) -> list[int]:
        def put(cache: Cache, names: list[bytes], places: list[Any]) -> list[Any]:
            outcomes = list(map(self._encoded_tensor, places, self._heads(places)))
            if good := [i for i, o in enumerate(outcomes) if not isinstance(o, P2PKVError)]:
                store = self._storing(None, not replace)
                stored = store(cache, [names[i] for i in good], [outcomes[i] for i in good])
                for i, outcome in zip(good, stored, strict=True):
                    outcomes[i] = outcome
            return outcomes

        outcomes = self._batch(what, keys, (buffer_ptrs, sizes), self._checked, Saving(put))
        return put_codes(outcomes, not replace)

    def _checked(self, address: int, size: int) -> tuple[int, int]:
        """Raises InvalidArgument unless the memory is registered."""
        self._memory.at(address, size)
        return address, size

    def _heads(self, places: Sequence[tuple[int, int]]) -> list[bytes]:
        """Returns enough of the first bytes of each (address, size) to hold a tensor's header."""
        heads = [b""] * len(places)

        def keep(i: int, data: memoryview) -> None:
            heads[i] = bytes(data)

        self._memory.read([self._memory.at(at, min(n, HEADER_BYTES_MAX)) for at, n in places], keep)
        return heads

    def _encoded_tensor(self, place: tuple[int, int], head: bytes) -> Any:
        """Returns the memory of the serialized tensor at an (address, size), or InvalidArgument."""
        address, size = place
        name = f"the {size} bytes at {address:#x}"
        try:
            _, length = measure(head, name)
        except P2PKVError as e:
            return InvalidArgument(str(e))
        if length > size:
            return InvalidArgument(f"{name}: the tensor there has {length} bytes")
        return self._memory.at(address, length)

    # -- shards

    def put_tensor_with_tp(
        self, key: str, tensor: Any, tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0
    ) -> int:
        """Splits the tensor into ``tp_size`` shards and stores them all. Returns 0 or a code.

        ``tp_rank`` is ignored.
        """
        return self.pub_tensor_with_tp(key, tensor, None, tp_rank, tp_size, split_dim)

    def batch_put_tensor_with_tp(
        self,
        base_keys: Sequence[str],
        tensors_list: Sequence[Any],
        tp_rank: int = 0,
        tp_size: int = 1,
        split_dim: int = 0,
    ) -> list[int]:
        """Runs ``put_tensor_with_tp`` for many keys."""
        return self.batch_pub_tensor_with_tp(
            base_keys, tensors_list, None, tp_rank, tp_size, split_dim
        )

    def pub_tensor_with_tp(
        self,
        key: str,
        tensor: Any,
        config: ReplicateConfig | None = None,
        tp_rank: int = 0,
        tp_size: int = 1,
        split_dim: int = 0,
    ) -> int:
        """Works like ``put_tensor_with_tp``, with a configuration."""
        return self.batch_pub_tensor_with_tp([key], [tensor], config, tp_rank, tp_size, split_dim)[
            0
        ]

    def batch_pub_tensor_with_tp(
        self,
        base_keys: Sequence[str],
        tensors_list: Sequence[Any],
        config: ReplicateConfig | None = None,
        tp_rank: int = 0,
        tp_size: int = 1,
        split_dim: int = 0,
    ) -> list[int]:
        """Runs ``pub_tensor_with_tp`` for many keys."""
        what, results = "put_tensor_with_tp", [0] * len(base_keys)
        if len(base_keys) != len(tensors_list):
            return self._put_tensors(what, base_keys, tensors_list, config)
        rows: list[tuple[int, str, Any]] = []
        for i, (key, tensor) in enumerate(zip(base_keys, tensors_list, strict=True)):
            try:
                names, shards = _shards(key, tensor, tp_size, split_dim)
            except InvalidArgument as e:
                results[i] = self._refuse(what, e)
            else:
                rows += [(i, *shard) for shard in zip(names, shards, strict=True)]
        done = self._put_tensors(what, [row[1] for row in rows], [row[2] for row in rows], config)
        for (i, _, _), code in zip(rows, done, strict=True):
            results[i] = results[i] or code
        return results

    def get_tensor_with_tp(
        self, key: str, tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0
    ) -> Any:
        """Returns the shard of a rank, or None."""
        return self.get_tensor(shard_key(key, tp_rank, tp_size))

    def batch_get_tensor_with_tp(
        self, base_keys: Sequence[str], tp_rank: int = 0, tp_size: int = 1
    ) -> list[Any]:
        """Runs ``get_tensor_with_tp`` for many keys."""
        return self.batch_get_tensor([shard_key(key, tp_rank, tp_size) for key in base_keys])

    def get_tensor_with_tp_into(
        self,
        key: str,
        buffer_ptr: int,
        size: int,
        tp_rank: int = 0,
        tp_size: int = 1,
        split_dim: int = 0,
    ) -> Any:
        """Runs ``get_tensor_into`` for a rank's shard."""
        return self.get_tensor_into(shard_key(key, tp_rank, tp_size), buffer_ptr, size)

    def batch_get_tensor_with_tp_into(
        self,
        base_keys: Sequence[str],
        buffer_ptrs: Sequence[int],
        sizes: Sequence[int],
        tp_rank: int = 0,
        tp_size: int = 1,
    ) -> list[Any]:
        """Runs ``get_tensor_with_tp_into`` for many keys."""
        names = [shard_key(key, tp_rank, tp_size) for key in base_keys]
        return self.batch_get_tensor_into(names, buffer_ptrs, sizes)


def shard_key(key: str, rank: int, size: int) -> str:
    """Returns the key of a shard. An unsharded tensor keeps its own key."""
    return f"{key}_tp_{rank}" if size > 1 else key


def _framework() -> str:
    try:
        arrays.imported("torch")
    except P2PKVError:
        return "numpy"
    return "torch"


def _storable(tensor: Any) -> Any:
    """Raises InvalidArgument if the value is not a tensor."""
    arrays.memory_of(tensor)
    return tensor


def _over(framework: str, name: bytes, head: bytes, target: Any, size: int) -> Any:
    """Returns a tensor over the value that was loaded into ``target``, or the error."""
    try:
        header = decode(head, size, f"key {name!r}")
        start = size - header.layout.nbytes
        if isinstance(target, memoryview):
            return arrays.host_array(framework, header, target[start:size])
        address, _ = target[0]
        return tensor_at(address + start, header, cuda.driver().device_of(address))
    except P2PKVError as e:
        return e


def _shards(key: str, tensor: Any, size: int, dimension: int) -> tuple[list[str], list[Any]]:
    """Returns the keys and the shards of a tensor, cut as by torch's ``chunk``.

    Raises InvalidArgument.
    """
    _storable(tensor)
    if size <= 1:
        return [key], [tensor]
    if not -len(tensor.shape) <= dimension < len(tensor.shape):
        raise InvalidArgument(
            f"split_dim = {dimension}: the tensor has {len(tensor.shape)} dimensions"
        )
    dimension %= len(tensor.shape)
    extent = tensor.shape[dimension]
    step = -(-extent // size)
    if step * (size - 1) >= extent:
        raise InvalidArgument(
            f"tp_size = {size}: {extent} elements cannot be split into that many shards"
        )
    before = (slice(None),) * dimension
    shards = [tensor[(*before, slice(at, at + step))] for at in range(0, extent, step)]
    return [shard_key(key, rank, size) for rank in range(size)], shards
