"""The error of a call that its client's closing interrupts says whether it may have written."""

import asyncio

import pytest
from clusters import Cluster

from p2pkv import ClosedClient


@pytest.fixture(scope="module")
def cluster(etcd):
    with Cluster(2, etcd=etcd) as cluster:
        yield cluster


@pytest.mark.parametrize("path", ["tcp", "zmq"])
async def test_only_writes_in_flight_may_have_taken_effect(cluster, path):
    kv, key = cluster.async_client(path=path), await asyncio.to_thread(cluster.key_of, "n0")
    for _ in range(3):
        await kv.put(key, b"old")
    cluster["n0"].pause()
    try:
        calls = [kv.get(key), kv.put(key, b"new"), kv.expire(key, 60)]
        errors = asyncio.gather(*calls, return_exceptions=True)
        for _ in range(100):  # A coalesced call is sent after a few iterations of the loop.
            await asyncio.sleep(0)
        await kv.close()
        assert [error.may_have_taken_effect for error in await errors] == [False, True, True]
    finally:
        cluster["n0"].resume()
    with pytest.raises(ClosedClient) as caught:
        await kv.put(key, b"late")
    assert not caught.value.may_have_taken_effect


@pytest.mark.parametrize("waits", [True, False], ids=["awaiting a response", "partly written"])
def test_a_write_that_native_code_began_may_have_taken_effect(cluster, monkeypatch, waits):
    connected, other = cluster.key_of("n0"), cluster.key_of("n1")
    with cluster.client(path="tcp") as kv:
        for _ in range(3):
            kv.put(connected, b"old")
        finish = kv._finish

        def abort_and_finish(*arguments):
            kv._abort("its node has stopped")
            return finish(*arguments)

        monkeypatch.setattr(kv, "_finish", abort_and_finish)
        if waits:
            cluster["n0"].pause()
        try:
            with pytest.raises(ClosedClient) as caught:
                kv.batch_put({connected: b"new", other: b"new"})
        finally:
            cluster["n0"].resume()
    assert caught.value.may_have_taken_effect
