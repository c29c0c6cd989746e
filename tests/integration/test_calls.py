"""What each call of a client does: Client, AsyncClient, and the one within a node."""

from __future__ import annotations

import asyncio
import math
import re
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import pytest
from clusters import Cluster
from support import KINDS, Blocking, client_of, embedded_node
from untimed import FOREVER_S

from p2pkv import (
    BatchError,
    Conflict,
    InvalidArgument,
    Miss,
    QuotaExceeded,
    TensorMismatch,
    TooLarge,
    decode_tensor,
)
from p2pkv.calls.tensors import tensor_calls
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import TIMEOUT_S, wait_for


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(2, etcd=etcd) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=[*KINDS, "Node.client"])
def kv(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Any]:
    if request.param != "Node.client":
        with client_of(request.param, cluster) as kv:
            yield kv
        return
    with embedded_node(cluster, "inside") as (node, loop):
        cluster.wait_settled(["n0", "n1", "inside"])
        yield Blocking(node.client(TIMEOUT_S), loop)
        loop.run(node.drain())


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A prefix for the keys of one test."""
    return request.node.name + "/"


def test_put_then_get(kv: Any, name: str) -> None:
    assert kv.put(name, b"value") == 1
    assert kv.get(name) == b"value"


def test_get_of_a_missing_key_is_none(kv: Any, name: str) -> None:
    assert kv.get(name) is None


def test_put_replaces(kv: Any, name: str) -> None:
    kv.put(name, b"a longer value than the next")
    kv.put(name, b"next")
    assert kv.get(name) == b"next"


def test_empty_value_is_a_value(kv: Any, name: str) -> None:
    assert kv.put(name, b"") == 1
    assert kv.get(name) == b""
    assert kv.exists(name)


def test_put_if_absent_keeps_the_existing_value(kv: Any, name: str) -> None:
    assert kv.put(name, b"first", if_absent=True) == 1
    assert kv.put(name, b"second", if_absent=True) == 0
    assert kv.get(name) == b"first"


@pytest.mark.parametrize("options", [{}, {"if_absent": True}, {"write_once": True}])
def test_duplicate_keys_in_a_batch_apply_in_order_even_if_the_first_is_chunked(
    cluster: Cluster, name: str, options: dict[str, bool]
) -> None:
    large, small = bytes(2 << 20), b"small"  # the large one goes in pieces, after all others
    with cluster.client(limits={"message_bytes_max": 1 << 20}) as kv:
        kv.put(name + "connected", b"")
        copies = kv.batch_put([(name, large), (name + "other", b""), (name, small)], **options)
        assert copies == [1, 1, 0 if "if_absent" in options else 1]
        assert kv.get(name) == (large if options else small)


def test_write_once_keeps_the_existing_value(kv: Any, name: str) -> None:
    assert kv.put(name, b"first", write_once=True) == 1
    assert kv.put(name, b"again", write_once=True) == 1
    assert kv.get(name) == b"first"


@pytest.mark.parametrize("size", [5, 100_000, 20 << 20])
def test_a_plain_put_on_a_write_once_key_returns_zero_and_stores_nothing(
    kv: Any, name: str, size: int
) -> None:
    kv.put(name, b"first", write_once=True)
    for _ in range(3):  # the later ones find room ahead
        assert kv.put(name, bytes(size)) == 0
    assert kv.put_from(name, [bytes(size), b"end"]) == 0
    assert kv.batch_put({name: bytes(size), name + "new": b"2"}) == [0, 1]
    assert kv.batch_put({name: bytes(size), name + "new": b"2"}, write_once=True) == [1, 1]
    assert kv.put_tensor(name, np.zeros(size // 5, np.uint8)) == 0
    assert kv.get(name) == b"first"


def test_item_assignment_to_a_write_once_key_raises_conflict(cluster: Cluster, name: str) -> None:
    with cluster.client() as kv:
        kv.put(name, b"first", write_once=True)
        with pytest.raises(Conflict, match="write_once"):
            kv[name] = b"second"
        del kv[name]
        kv[name] = b"second"
        assert kv[name] == b"second"


def test_a_write_once_key_can_be_deleted_and_put_anew(kv: Any, name: str) -> None:
    kv.put(name, b"first", write_once=True)
    assert kv.delete(name)
    kv.put(name, b"second", write_once=True)
    assert kv.get(name) == b"second"


def test_get_into_copies_the_value_and_returns_its_size(kv: Any, name: str) -> None:
    kv.put(name, b"12345")
    buffer = bytearray(b"........")
    assert kv.get_into(name, buffer) == 5
    assert buffer == b"12345..."


def test_get_into_of_a_missing_key_is_none_and_leaves_the_buffer(kv: Any, name: str) -> None:
    buffer = bytearray(b"....")
    assert kv.get_into(name, buffer) is None
    assert buffer == b"...."


def test_get_into_a_buffer_too_small_raises_and_leaves_it(kv: Any, name: str) -> None:
    kv.put(name, b"12345")
    buffer = bytearray(b"....")
    with pytest.raises(TooLarge, match="5 bytes does not fit the buffer of 4"):
        kv.get_into(name, buffer)
    assert buffer == b"...."


def test_get_into_a_read_only_buffer_is_refused(kv: Any, name: str) -> None:
    with pytest.raises(InvalidArgument, match="writable"):
        kv.get_into(name, b"....")


def test_exists(kv: Any, name: str) -> None:
    assert kv.exists(name) is False
    kv.put(name, b"")
    assert kv.exists(name) is True


def test_delete_returns_whether_the_key_existed(kv: Any, name: str) -> None:
    kv.put(name, b"x")
    assert kv.delete(name) is True
    assert kv.delete(name) is False
    assert kv.get(name) is None


def test_a_key_is_gone_after_its_ttl(kv: Any, name: str) -> None:
    began = time.monotonic()
    kv.put(name, b"x", ttl=0.3)
    kv.put(name + "stays", b"x", ttl=FOREVER_S)
    wait_for(lambda: kv.get(name) is None, "the key expires")
    assert time.monotonic() - began >= 0.3
    assert kv.get(name + "stays") == b"x"


def test_expire_sets_and_clears_a_ttl(kv: Any, name: str) -> None:
    def taken_back_in_time() -> bool:
        kv.put(name + "stays", b"x", ttl=0.4)
        with suppress(Miss):
            kv.expire(name + "stays", None)
        return bool(kv.exists(name + "stays"))

    kv.put(name + "goes", b"x")
    kv.expire(name + "goes", 0.1)
    wait_for(taken_back_in_time, "the ttl is taken back before it is over")
    wait_for(lambda: not kv.exists(name + "goes"), "the key expires")
    time.sleep(0.5)  # The first ttl is over then.
    assert kv.get(name + "stays") == b"x"


def test_ttl_returns_the_remaining_seconds(kv: Any, name: str) -> None:
    began = time.monotonic()
    kv.put(name, b"x", ttl=timedelta(hours=1))
    kv.put(name + "stays", b"x")
    left, stays, missing = kv.batch_ttl([name, name + "stays", name + "none"])
    assert (stays, missing, kv.ttl(name + "none")) == (math.inf, None, None)
    assert 3600 >= left >= kv.ttl(name) >= 3599.99 - (time.monotonic() - began)


def test_batch_expire_sets_and_clears_the_ttls_of_the_keys_that_exist(kv: Any, name: str) -> None:
    keys = [f"{name}{i}" for i in range(20)]
    kv.batch_put(dict.fromkeys(keys[1:], b"x"))
    assert kv.batch_expire(keys, timedelta(days=1)) == [False] + [True] * 19
    assert all(80_000 < left <= 86_400 for left in kv.batch_ttl(keys[1:]))
    with pytest.raises(InvalidArgument, match="ttl"):
        kv.batch_expire(keys, 0)
    assert kv.batch_expire(iter(keys[1:]), None) == [True] * 19
    assert kv.batch_ttl(keys) == [None] + [math.inf] * 19


def test_the_ttl_of_a_key_that_never_expires_can_be_passed_on(kv, name):
    kv.batch_put({name: b"lasting", name + "brief": b"brief"})
    kv.expire(name + "brief", 100)
    kv.expire(name + "brief", kv.ttl(name))
    kv.put(name + "copy", b"lasting", ttl=kv.ttl(name))
    assert kv.batch_ttl([name + "brief", name + "copy"]) == [math.inf] * 2
    assert kv.batch_expire([], 1) == kv.batch_ttl([]) == []


def test_expire_of_a_missing_key_raises_miss(kv: Any, name: str) -> None:
    with pytest.raises(Miss):
        kv.expire(name, 1.0)


@pytest.mark.parametrize("ttl", [0, -1.0, 1e9, float("nan")])
def test_a_ttl_out_of_range_is_refused(kv: Any, name: str, ttl: float) -> None:
    with pytest.raises(InvalidArgument, match="ttl"):
        kv.put(name, b"x", ttl=ttl)
    assert not kv.exists(name)


def test_a_timeout_out_of_range_is_refused(kv: Any, name: str) -> None:
    with pytest.raises(InvalidArgument, match="timeout"):
        kv.get(name, timeout=0)


def test_batch_put_and_batch_get_keep_the_order(kv: Any, name: str) -> None:
    values = {f"{name}{i}": b"%d" % i for i in range(500)}
    assert kv.batch_put(values) == [1] * 500
    keys = [*reversed(values), name + "missing"]
    assert kv.batch_get(keys) == [*reversed(values.values()), None]


def test_batch_put_takes_pairs_and_the_last_of_a_key_wins(kv: Any, name: str) -> None:
    assert kv.batch_put([(name, b"1"), (name, b"2")]) == [1, 1]
    assert kv.get(name) == b"2"


def test_batch_put_if_absent_returns_which_keys_were_stored(kv: Any, name: str) -> None:
    kv.put(name + "old", b"1")
    assert kv.batch_put({name + "old": b"2", name + "new": b"2"}, if_absent=True) == [0, 1]
    assert kv.batch_get([name + "old", name + "new"]) == [b"1", b"2"]


def test_batch_get_of_one_key_many_times(kv: Any, name: str) -> None:
    kv.put(name, b"x")
    assert kv.batch_get([name] * 100) == [b"x"] * 100


def test_empty_batches_do_nothing(kv: Any) -> None:
    assert kv.batch_put({}) == []
    assert kv.batch_get([]) == []
    assert kv.batch_get_into([], []) == []
    assert kv.batch_exists([]) == []
    assert kv.batch_delete([]) == []
    assert kv.match_prefix([]) == 0


def test_batch_get_into_fills_each_buffer(kv: Any, name: str) -> None:
    kv.batch_put({name + "a": b"AAA", name + "b": b"BB"})
    buffers = [bytearray(3), bytearray(3), bytearray(3)]
    assert kv.batch_get_into([name + "a", name + "-", name + "b"], buffers) == [3, None, 2]
    assert buffers == [b"AAA", b"\0\0\0", b"BB\0"]


def test_batch_get_into_fails_only_the_keys_whose_buffers_are_too_small(kv: Any, name: str) -> None:
    kv.batch_put({name + "a": b"AAA", name + "b": b"BB"})
    buffers = [bytearray(2), bytearray(2)]
    with pytest.raises(BatchError) as error:
        kv.batch_get_into([name + "a", name + "b"], buffers)
    assert isinstance(error.value.results[0], TooLarge)
    assert error.value.results[1] == 2
    assert buffers == [b"\0\0", b"BB"]


def test_batch_get_into_wants_a_buffer_for_each_key(kv: Any, name: str) -> None:
    with pytest.raises(InvalidArgument, match="buffers: 1 for 2 keys"):
        kv.batch_get_into([name + "a", name + "b"], [bytearray(1)])


def test_batch_exists_and_batch_delete(kv: Any, name: str) -> None:
    kv.batch_put({name + "a": b"", name + "b": b""})
    keys = [name + "a", name + "-", name + "b"]
    assert kv.batch_exists(keys) == [True, False, True]
    assert kv.batch_delete(keys) == [True, False, True]
    assert kv.batch_exists(keys) == [False, False, False]


def test_batch_get_rejects_a_single_key_instead_of_a_sequence(kv: Any, name: str) -> None:
    with pytest.raises(InvalidArgument, match="sequence of keys"):
        kv.batch_get(name)


def test_match_prefix_counts_from_the_start_to_the_first_gap(kv: Any, name: str) -> None:
    keys = [f"{name}{i}" for i in range(100)]
    kv.batch_put(dict.fromkeys(keys, b"x"))
    assert kv.match_prefix(keys) == 100
    kv.delete(keys[63])
    assert kv.match_prefix(keys) == 63
    kv.delete(keys[0])
    assert kv.match_prefix(keys) == 0


def test_prefetch_returns_the_number_of_existing_keys(kv: Any, name: str) -> None:
    kv.batch_put({name + "a": b"", name + "b": b""})
    assert kv.prefetch([name + "a", name + "b", name + "c"]) == 2


def test_scan_gives_keys_and_values_of_a_prefix(kv: Any, name: str) -> None:
    values = {f"{name}{i}".encode(): b"%d" % i for i in range(300)}
    kv.batch_put(values)
    kv.put("x" + name, b"not this")
    found = list(kv.scan(name, page=7))
    assert len(found) == 300
    assert dict(found) == values


def test_scan_keys_gives_sizes(kv: Any, name: str) -> None:
    kv.batch_put({name + "a": b"1", name + "b": b"22"})
    assert sorted(kv.scan_keys(name)) == [(f"{name}a".encode(), 1), (f"{name}b".encode(), 2)]


def test_scan_of_nothing_is_empty(kv: Any, name: str) -> None:
    assert list(kv.scan(name)) == []


def test_scan_skips_expired_keys(kv: Any, name: str) -> None:
    kv.put(name + "stays", b"")
    kv.put(name + "goes", b"", ttl=0.05)
    wait_for(lambda: not kv.exists(name + "goes"), "the key expires")
    assert [key for key, _ in kv.scan(name)] == [f"{name}stays".encode()]


@pytest.mark.parametrize("page", [0, 4097])
def test_a_page_out_of_range_is_refused(kv: Any, page: int) -> None:
    with pytest.raises(InvalidArgument, match="page"):
        list(kv.scan(page=page))


def test_delete_range_deletes_only_keys_with_the_prefix(kv: Any, name: str) -> None:
    kv.batch_put({f"{name}a{i}": b"" for i in range(100)})
    kv.put(name + "b", b"")
    assert kv.delete_range(name + "a") == 100
    assert kv.delete_range(name + "a") == 0
    assert [key for key, _ in kv.scan(name)] == [f"{name}b".encode()]


def test_pin_and_unpin_return_which_keys_exist(kv: Any, name: str) -> None:
    kv.put(name, b"x")
    assert kv.pin([name, name + "-"]) == [True, False]
    assert kv.unpin([name, name + "-"]) == [True, False]


def test_a_pin_beyond_the_quota_is_refused(kv: Any, name: str) -> None:
    """The quota is a quarter of 64 MiB."""
    key, large = name + "{t}", bytes(17 << 20)
    kv.put(key, large)
    with pytest.raises(BatchError) as error:
        kv.pin([key])
    assert isinstance(error.value.results[0], QuotaExceeded)
    cause = r"on node n\d+: pins take [\d,]+ of the 16,777,216 bytes that its hard_pin_quota allows"
    assert re.search(cause, str(error.value.results[0]))
    with pytest.raises(QuotaExceeded, match=f"for {len(large)} bytes {cause}; unpin"):
        kv.put(key + "2", large, hard_pin=True)
    assert kv.get(key) == large
    assert not kv.exists(key + "2")
    kv.delete(key)


def test_stats_has_one_entry_for_each_node(kv: Any, cluster: Cluster) -> None:
    stats = kv.stats()
    assert {"n0@1", "n1@1"} <= set(stats)
    assert stats["n0@1"].figures["memory_limit_bytes"] == 64 << 20
    assert sum(s.figures["buckets_owned"] for s in stats.values()) == 64


def test_dictionary_access_of_the_blocking_client(cluster: Cluster, name: str) -> None:
    with cluster.client() as kv:
        kv[name] = b"x"
        assert kv[name] == b"x"
        assert name in kv
        del kv[name]
        assert name not in kv
        with pytest.raises(Miss):
            kv[name]
        with pytest.raises(KeyError):
            del kv[name]


def test_decode_tensor_reads_what_scan_and_batch_get_return(kv: Any, name: str) -> None:
    tensor = np.arange(6, dtype=np.float16).reshape(2, 3).T
    kv.put_tensor(name, tensor)
    ((_, scanned),) = kv.scan(name)
    value, missing = kv.batch_get([name, name + "none"], zero_copy=True)
    for decoded in map(decode_tensor, (scanned, value)):
        np.testing.assert_array_equal(decoded, tensor, strict=True)
        assert decoded.flags.writeable
    assert decode_tensor(missing) is None
    with pytest.raises(TensorMismatch):
        decode_tensor(b"no tensor")
    with pytest.raises(InvalidArgument, match="framework = 'jax'"):
        decode_tensor(scanned, framework="jax")


def test_rows_of_a_matrix_get_only_tensors_of_their_type_and_shape(kv: Any, name: str) -> None:
    row = np.arange(4, dtype=np.float32)
    tensors = [row, row.astype(np.int32), row.reshape(2, 2), row[:2], row + 1]
    keys = [f"{name}{i}" for i in range(len(tensors) + 1)]
    kv.batch_put_tensor(dict(zip(keys, tensors, strict=False)))
    for outs in np.zeros((6, 4), np.float32), list(np.zeros((6, 4), np.float32)):
        with pytest.raises(BatchError) as error:
            kv.batch_get_tensor(keys, outs=outs)
        kinds = [np.ndarray, *[TensorMismatch] * 3, np.ndarray, type(None)]
        assert list(map(type, error.value.results)) == kinds
        np.testing.assert_array_equal([outs[0], outs[4]], [row, row + 1])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("has_out", [False, True])
def test_the_near_cache_serves_tensors(
    cluster: Cluster, name: str, kind: str, has_out: bool
) -> None:
    with client_of(kind, cluster, 1 << 20, path="tcp") as kv, cluster.client() as other:
        kv.put_tensor(name, np.ones(4), write_once=True)
        for _ in range(3):
            tensor = kv.get_tensor(name, out=np.zeros(4) if has_out else None)
            assert tensor.tolist() == [1] * 4
            tensor[:] = 7  # This must not change the cached value.
            other.delete(name)
        kv.delete(name)
        assert kv.get_tensor(name) is None


def test_strided_tensors_are_copied_off_the_event_loop(
    cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = []

    def noting(function: Any) -> Any:
        return lambda *a: threads.append(threading.current_thread()) or function(*a)

    for function in "gathered", "copy_into":
        monkeypatch.setattr(tensor_calls, function, noting(getattr(tensor_calls, function)))
    tensor = np.arange(1 << 18, dtype=np.float32).reshape(512, 512)[:, ::2]
    out = np.zeros((512, 512), np.float32)[:, ::2]

    async def main() -> None:
        async with cluster.async_client() as kv:
            await kv.put_tensor(name, tensor)
            await kv.get_tensor(name, out=out)

    asyncio.run(main())
    np.testing.assert_array_equal(out, tensor)
    assert [thread is threading.current_thread() for thread in threads] == [False, False]
