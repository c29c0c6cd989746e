"""Removes each wait for a GPU from our code in turn, and sees that a check fails without it.

The waits are found in the source, so a new one needs a check too. The stand-in runs no work before
it is waited for, and one thread moves the batches, so no outcome depends on timing.
"""

from __future__ import annotations

import ast
import inspect
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any
from unittest import mock

import numpy as np
import pytest

pytest.importorskip("torch")

from clusters import Cluster
from fakecuda import FakeCuda
from fakecuda.torch_shim import FakeTorchGpu
from gpuside import LAYERS, LOADED, WAYS, a_rank, await_index

from p2pkv.adapters import finite
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.worker import (
    batches,
    finite_check,
    loads,
    pages,
    saves,
    warm_up,
    whole_loads,
    worker,
)
from p2pkv.adapters.worker.registered_pages import RegisteredPages
from p2pkv.calls.operations.routing import ValuePlace
from p2pkv.calls.tensors import (
    arrays,
    cuda,
    device_buffers,
    direct_copies,
    gpu_arena,
    staging,
    uniform_values,
)
from p2pkv.etcd_server import EtcdCluster
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.rdma.remote_memory import RemoteArena
from p2pkv.transport.rdma.routes import Route

WAIT = re.compile(
    r"\b(_?wait|wait_for|wait_event|_waits\.pop|_sleep_until|order_loads|earlier\.on)\b"
    r"|ynchronize"
)
STREAM, SIZE = 7, 4096


@pytest.fixture(scope="module")
def cache(etcd: EtcdCluster) -> Iterator[Cache]:
    config = CacheConfig(transfer_timeout_s=60.0, threads=1, load_batches=1)
    with (
        Cluster(1, etcd=etcd, memory_limit_bytes=128 << 20, prefault=True) as cluster,
        Cache(cluster.client(), config, owned=True) as cache,
    ):
        await_index(cache)
        yield cache


# -- checks of vLLM's worker


def blocks_arrive_behind_the_engines_steps(way: str, cache: Cache) -> None:
    with a_rank(cache, **WAYS[way]) as rank:
        rank.save()
        rank.step(LOADED, [1] * LAYERS)
        rank.worker.order_loads()
        rank.check_load()


def a_load_follows_the_zeros_of_a_woken_engine(cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.save()
        rank.worker.release_memory(60)
        rank.step(LOADED, [0] * LAYERS)
        rank.worker.register_memory()
        rank.check_load()


def blocks_arrive_in_batches(cache: Cache) -> None:
    """The values of other hosts reach a mirror through the client's own copies."""
    with mock.patch.object(RegisteredPages, "has_mirrors", return_value=False):
        blocks_arrive_behind_the_engines_steps("mirrored", cache)


def a_block_that_is_freed_during_its_dma_is_clear_when_reported(cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.save()
        key = rank.keys[0][0]

        def evict() -> None:
            (place,) = cache.client._ops.places([key])
            cache.client.delete(key)
            wait_for(lambda: not place.memory.unchanged(key, *place[1:]), "the value is freed")

        rank.gpu.library.before_copies = evict
        with mock.patch.object(rank.worker._loader, "_load_batches", return_value=0):
            assert rank.load() == LOADED
        assert not rank.holds(LOADED[:1]).any()


def only_finite_blocks_are_saved(cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.spoil(5)
        rank.save()
        assert rank.load() == LOADED[5:]
        with mock.patch.object(finite, "finite_rows", side_effect=MemoryError):
            rank.save()
        assert not rank.gpu.library.copying


def a_failed_save_leaves_no_copy_under_way(cache: Cache) -> None:
    with a_rank(cache) as rank, mock.patch.object(cache, "store", side_effect=MemoryError):
        rank.save()
        assert not rank.gpu.library.copying


def the_warm_up_keeps_what_the_engine_has_written(cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.step([0], [7] * LAYERS)
        warm_up.warm_up(rank.worker._groups, rank.worker._load_buffers.on_gpu[0], 2)
        assert rank.holds([0]).eq(7).all()


# -- checks of the client


@contextmanager
def staged_arrays(cache: Cache) -> Iterator[tuple[FakeCuda, dict[str, Any]]]:
    """Gives arrays that each take a stage and a stream of their own."""
    with (
        FakeTorchGpu(gpu := FakeCuda()).installed(),
        mock.patch.object(staging, "STAGE_BYTES", SIZE + 1024),
    ):
        gpu_arena.register_only_ahead()
        data = {f"array{n}": np.full(SIZE, n, np.uint8) for n in range(1, 5)}
        cache.client.batch_put_tensor(data)
        yield gpu, {k: gpu.protected(v, stream=STREAM + int(v[0])) for k, v in data.items()}


def staged_puts_have_the_arrays_bytes(cache: Cache) -> None:
    with staged_arrays(cache) as (_, own):
        cache.client.batch_put_tensor(own)
        assert [found[-1] for found in cache.client.batch_get_tensor(list(own))] == [1, 2, 3, 4]


def staged_gets_have_arrived(cache: Cache) -> None:
    with staged_arrays(cache) as (_, own):
        cache.client.batch_get_tensor(list(own)[::-1], outs=list(own.values()))
        assert [array.host[-1] for array in own.values()] == [4, 3, 2, 1]


def a_failed_call_leaves_no_copy_under_way(copy: str, cache: Cache) -> None:
    with staged_arrays(cache) as (gpu, own):
        start = getattr(gpu, copy)

        def fail(*arguments: Any) -> None:
            start(*arguments)
            raise MemoryError

        with mock.patch.object(gpu, copy, fail), suppress(MemoryError):
            cache.client.batch_put_tensor(own)
            cache.client.batch_get_tensor(list(own), outs=list(own.values()))
        assert not gpu.library.copying


def direct_calls_have_ended(count: int, cache: Cache) -> None:
    """A lone array takes the path for uniform values, and several arrays take the general one."""
    with FakeTorchGpu(gpu := FakeCuda()).installed():
        data = {f"large{n}": np.frombuffer(os.urandom(256 << 10), np.uint8) for n in range(count)}
        own = {key: gpu.protected(array.copy(), stream=STREAM) for key, array in data.items()}
        cache.client.batch_put_tensor(own)
        assert all(map(np.array_equal, cache.client.batch_get_tensor(list(own)), data.values()))
        outs = [gpu.protected(np.zeros(256 << 10, np.uint8), stream=STREAM) for _ in own]
        cache.client.batch_get_tensor(list(own), outs=outs)
        assert all(map(np.array_equal, [out.host for out in outs], data.values()))


def an_adapter_begins_behind_the_stream(cache: Cache) -> None:
    with cuda.using(gpu := FakeCuda()):
        array, seen = gpu.protected(np.zeros(SIZE, np.uint8), stream=STREAM), set[int]()
        buffers = device_buffers.of_tensors([(memoryview(bytearray(8)), arrays.memory_of(array))])

        def move(*_: Any) -> list[Any]:
            seen.add(int(array.host[0]))
            return []

        array.write_later(1)
        node = mock.Mock(RemoteArena, route=mock.Mock(move=move), limits=mock.Mock())
        direct_copies.DeviceValues(buffers, [0], [True]).write(node, [0], [0])
        array.write_later(2)
        with mock.patch.object(direct_copies, "_read_remotely", move):
            place = ValuePlace(mock.Mock(Route), 0, SIZE, 1)
            direct_copies.fetch(buffers, [b"k"], [(0, place, 0, SIZE)], 0)
        assert seen == {1, 2}


def a_value_that_is_freed_during_its_dma_is_a_miss(cache: Cache) -> None:
    with a_rank(cache) as rank:
        rank.save()
        key = rank.keys[0][0]

        def evict() -> None:
            (place,) = cache.client._ops.places([key])
            cache.client.delete(key)
            wait_for(lambda: not place.memory.unchanged(key, *place[1:]), "the value is freed")

        rank.gpu.library.before_copies = evict
        with mock.patch.object(RegisteredPages, "has_mirrors", return_value=False):
            assert rank.load() == LOADED


Check = Callable[[Cache], None]
OF_WORKER: list[Check] = [
    partial(blocks_arrive_behind_the_engines_steps, "staged"),
    partial(blocks_arrive_behind_the_engines_steps, "mirrored"),
    a_load_follows_the_zeros_of_a_woken_engine,
    a_block_that_is_freed_during_its_dma_is_clear_when_reported,
    only_finite_blocks_are_saved,
    a_failed_save_leaves_no_copy_under_way,
]
OF_STAGING: list[Check] = [
    staged_puts_have_the_arrays_bytes,
    staged_gets_have_arrived,
    partial(a_failed_call_leaves_no_copy_under_way, "gather"),
    partial(a_failed_call_leaves_no_copy_under_way, "scatter"),
]
OF_DIRECT_COPIES: list[Check] = [
    an_adapter_begins_behind_the_stream,
    partial(direct_calls_have_ended, 3),
]
OF_UNIFORM_VALUES: list[Check] = [
    partial(direct_calls_have_ended, 1),
    a_value_that_is_freed_during_its_dma_is_a_miss,
    blocks_arrive_in_batches,
]
CHECKS = {
    **dict.fromkeys((worker, loads, saves, batches, pages, whole_loads, finite_check), OF_WORKER),
    **dict.fromkeys((cuda, staging), OF_STAGING),
    uniform_values: OF_UNIFORM_VALUES,
    warm_up: [the_warm_up_keeps_what_the_engine_has_written],
    direct_copies: OF_DIRECT_COPIES,
}


def waits_in(tree: ast.Module) -> Iterator[tuple[str, ast.Expr]]:
    """Yields each statement that waits, with the name of its function or method."""
    for top in tree.body:
        is_class = isinstance(top, ast.ClassDef)
        for function in top.body if is_class else [top]:
            for node in ast.walk(function):
                is_call = isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
                if is_call and WAIT.search(ast.unparse(node).replace("wait=", "")):
                    yield f"{top.name}.{function.name}" if is_class else function.name, node


def all_waits() -> Iterator[Any]:
    for module in CHECKS:
        for number, (name, node) in enumerate(waits_in(ast.parse(inspect.getsource(module)))):
            yield pytest.param(module, number, id=f"{name}: {ast.unparse(node)}")


def test_all_checks_pass_with_all_waits(cache: Cache) -> None:
    for check in (*OF_WORKER, *OF_STAGING, *OF_DIRECT_COPIES, *OF_UNIFORM_VALUES, *CHECKS[warm_up]):
        check(cache)


@pytest.mark.parametrize(("module", "number"), list(all_waits()))
def test_removing_any_gpu_wait_fails_a_check(
    cache: Cache, monkeypatch: pytest.MonkeyPatch, module: ModuleType, number: int
) -> None:
    tree = ast.parse(inspect.getsource(module))
    name, wait = list(waits_in(tree))[number]
    # A wait that is taken from a list is still taken, so that its loop ends.
    wait.value = wait.value.func
    code = compile(tree, module.__file__, "exec")
    for part in name.split("."):
        code = next(c for c in code.co_consts if isinstance(c, CodeType) and c.co_name == part)
    monkeypatch.setattr(inspect.unwrap(attrgetter(name)(module)), "__code__", code)
    with pytest.raises(AssertionError):
        [check(cache) for check in CHECKS[module]]
