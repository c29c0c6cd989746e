"""Keys, files of them, and clients that must not notice their changes."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from p2pkv.transport.cluster_key import Key, render

OLD, NEW, OTHER = (Key(bytes([n]) * 32) for n in (0xA1, 0xB2, 0xC3))


def key_file(path: Path, *keys: Key | None) -> str:
    fresh = path.with_suffix(".new")
    fresh.touch(0o600)
    fresh.write_text(render(keys))
    return str(fresh.replace(path))


def without_tls(welcome):
    """With the result, ``open_data`` answers the challenge, as on a host without libssl."""
    return replace(welcome, abilities=replace(welcome.abilities, encrypt=0))


@contextmanager
def load(cluster, file):
    """Clients on all paths, none of whose calls may fail. Yields a wait for more of them."""
    done, rounds = threading.Event(), dict.fromkeys(("auto", "tcp", "zmq", "async"), 0)

    def items(name):
        while not done.wait(0.002):
            n = rounds[name] = rounds[name] + 1
            yield f"{name}-{n}", b"%8d" % n * (1 if n % 8 else 40_000)

    def work(path):
        with cluster.client(key_file=file, path=path, timeout=20) as kv:
            for key, value in items(path):
                assert kv.put(key, value, if_absent=True)  # 0 if it ran twice
                assert kv.get(key, zero_copy=rounds[path] % 2 == 0) == value
                assert kv.delete(key)

    async def work_async():
        async with cluster.async_client(key_file=file, timeout=20) as kv:
            for key, value in items("async"):
                keys = [key + end for end in "abc"]
                assert all(await asyncio.gather(*(kv.put(k, value, if_absent=True) for k in keys)))
                assert await kv.batch_get(keys) == [value] * 3
                assert all(await asyncio.gather(*map(kv.delete, keys)))

    def go_on():
        for job, (name, begun) in zip(jobs, dict(rounds).items(), strict=True):
            while rounds[name] < begun + 10:
                if job.done() or done.wait(0.01):
                    job.result()

    with ThreadPoolExecutor(4) as threads:
        jobs = [threads.submit(work, path) for path in ("auto", "tcp", "zmq")]
        jobs.append(threads.submit(asyncio.run, work_async()))
        try:
            go_on()
            yield go_on
        finally:
            done.set()
        for job in jobs:
            job.result()
