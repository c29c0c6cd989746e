"""Running clients leave a node that is shut out of etcd, once its buckets have gone to others."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, closing

import pytest
from clusters import SOON_RESET, Cluster
from flipping import PROXY, FlippingProxy

from p2pkv.adapters.cache import Cache
from p2pkv.testing.waiting import wait_for


@pytest.mark.timed
def test_all_clients_stop_reading_from_a_node_cut_off_from_etcd_after_its_reset() -> None:
    with Cluster(1, **SOON_RESET) as cluster, ExitStack() as stack:
        keep, port = stack.enter_context, int(cluster.etcd.endpoints[0].rpartition(":")[2])
        with FlippingProxy() as way_to_etcd:
            way_to_etcd.serve(port)
            etcd = {"endpoints": [f"http://{PROXY}:{port}"], "session_ttl_s": 2}
            stack.callback(cluster.add_node("out", etcd=etcd).kill)
            key, other = cluster.key_of("out"), cluster.key_of("out", 1)
            writer = keep(cluster.client())
            writer.put(key, b"old", write_once=True)
            mapped, tcp, zmq = (keep(cluster.client(path=p)) for p in ("auto", "tcp", "zmq"))
            cache = keep(closing(Cache(keep(cluster.client()), write_once=True)))
            run, awaited = keep(asyncio.Runner()).run, cluster.async_client()
            stack.callback(lambda: run(awaited.close()))
            readers = {
                "shared memory": lambda: mapped.get(key),
                "TCP": lambda: tcp.exists(key),
                "ZeroMQ": lambda: zmq.get(key),
                "asyncio": lambda: run(awaited.get(key)),
                "an engine's cache": lambda: cache.match([key]),
            }
            wait_for(lambda: all(read() for read in readers.values()), "the value is not read")
        cluster.wait(lambda: not cluster.owned("out"), "its buckets do not start again")

        assert writer.put(other, b"new") == 1
        for name, read in readers.items():
            wait_for(lambda read=read: not read(), f"the lost value is still read by {name}")
