"""Dynamo's own indexer follows the events of two vLLM engines, each on a host of its own."""

import json
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from itertools import count
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from clusters import Cluster
from vllm_forks import BLOCK, WHOLE, Engine, connector, prompt, stored

from p2pkv.testing.waiting import wait_for

pytestmark = pytest.mark.timeout(1800)

HOSTS = "a", "b"
OWN_BLOCKS = 10
"""An engine's own cache is so small that one long prompt displaces all others."""
SEEDS = count(1)


class Fleet:
    """Holds a node and an engine for each host, and the indexer. An engine's id is its index."""

    def __init__(self, stack, etcd, model, folder):
        self.cluster = stack.enter_context(Cluster(0, etcd=etcd))
        for host in HOSTS:
            self.cluster.add_node(host, host=host)
        self.engines = []
        for host in HOSTS:
            engine = Engine(
                model,
                connector(self.cluster, host=host, events_medium="by_host"),
                kv_events_config={
                    "enable_kv_cache_events": True,
                    "endpoint": f"ipc://{folder}/{host}",
                },
                num_gpu_blocks_override=OWN_BLOCKS + 1,  # vLLM keeps one block empty.
                max_model_len=OWN_BLOCKS * BLOCK,
            )
            self.engines.append(stack.enter_context(engine))
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]
        workers = ",".join(f"{i}=ipc://{folder}/{host}" for i, host in enumerate(HOSTS))
        flags = f"--port={self._port}", f"--block-size={BLOCK}", f"--workers={workers}"
        indexer = subprocess.Popen([sys.executable, "-m", "dynamo.indexer", *flags])
        stack.enter_context(indexer)
        stack.callback(indexer.kill)
        for number in range(len(HOSTS)):
            self._wait_subscribed(number)

    def _wait_subscribed(self, number):
        sent = []

        def heard():
            sent.append(self._displace(number))
            with suppress(OSError):
                return any(any(self._tiers(number, asked)) for asked in sent)

        wait_for(heard, "the indexer hears the engine")

    def _displace(self, number):
        """Fills the engine's own cache with a new prompt. Its steps also publish the events."""
        asked = prompt(next(SEEDS), OWN_BLOCKS * BLOCK - 2)
        self.engines[number].ask(asked, forget=False, tokens=1)
        return asked

    def _tiers(self, number, asked):
        """Returns the tokens that the indexer credits to the GPU, the host tier and the disk."""
        query = json.dumps({"model_name": "default", "token_ids": asked["prompt_token_ids"]})
        url, headers = f"http://127.0.0.1:{self._port}/query", {"Content-Type": "application/json"}
        with build_opener(ProxyHandler({})).open(Request(url, query.encode(), headers)) as answer:
            found = json.load(answer)["instances"].get(str(number), {})
        gpu, cpu, disk = (found.get(tier, 0) for tier in ("gpu", "cpu", "disk"))
        return gpu, cpu - gpu, disk - cpu

    def serve(self, number, asked):
        """Returns the tokens that were loaded, and leaves the prompt only in the store."""
        cached = self.engines[number].ask(asked, forget=False, tokens=1).cached
        self._displace(number)
        return cached

    def expect(self, number, asked, *, local=0, remote=0):
        def agrees():
            self.engines[number].ask(prompt(0, 2), forget=False, tokens=1)  # Events need a step.
            tiers = self._tiers(number, asked)
            print(f"engine {number}: {tiers}")
            return tiers == (0, local, remote)

        wait_for(agrees, f"engine {number} has {local} local and {remote} remote tokens")

    def delete_all(self):
        with self.cluster.client() as kv:
            kv.batch_delete(list(stored(self.cluster)))


@pytest.fixture(scope="module")
def fleet(etcd, model, tmp_path_factory):
    with ExitStack() as stack:
        yield Fleet(stack, etcd, model, tmp_path_factory.mktemp("ev"))


def test_blocks_are_local_for_their_writer_and_remote_for_a_reader_until_deleted(fleet):
    asked = prompt(next(SEEDS))
    assert [fleet.serve(number, asked) for number in (0, 1)] == [0, WHOLE]
    fleet.expect(0, asked, local=WHOLE)
    fleet.expect(1, asked, remote=WHOLE)
    fleet.delete_all()
    fleet.expect(0, asked)
    fleet.expect(1, asked)


def test_blocks_that_another_host_saves_again_change_their_tier(fleet):
    asked = prompt(next(SEEDS))
    for writer, reader in ((0, 1), (1, 0)):
        fleet.delete_all()
        assert [fleet.serve(number, asked) for number in (writer, reader)] == [0, WHOLE]
        fleet.expect(writer, asked, local=WHOLE)
        fleet.expect(reader, asked, remote=WHOLE)
