"""The scheduler's fetches of an encoder's outputs, from a real node and without vLLM."""

import threading

import numpy as np
import pytest
from clusters import Cluster

from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.vllm.encoder.fetches import OutputFetches
from p2pkv.adapters.vllm.encoder.names import NamedMedium
from p2pkv.adapters.vllm.options import EncoderOptions
from p2pkv.clock import SECOND_NS
from p2pkv.testing.waiting import wait_for

ROWS, ROW_BYTES = 4, 32


@pytest.fixture(scope="module")
def cache(etcd):
    patient = CacheConfig(lookup_timeout_s=60, unsized_timeout_s=60)
    with Cluster(1, etcd=etcd) as cluster, Cache(cluster.client(), patient, owned=True) as cache:
        cache.client.put_tensor("right", np.ones((ROWS, 8), np.float32))
        cache.client.put_tensor("short", np.ones((ROWS - 1, 8), np.float32))
        cache.client.put_tensor("integers", np.ones((ROWS, 8), np.int32))
        cache.client.put_tensor("narrow", np.ones((ROWS, 3), np.float32))
        cache.client.put("text", b"no tensor")
        yield cache


@pytest.fixture
def fetches(cache):
    options = EncoderOptions(wait_s=1, fetched_bytes_max=ROWS * ROW_BYTES)
    return OutputFetches(cache, options, width=8, itemsize=4, loads=True)


def fetched(fetches, request, key, weights="first"):
    media = {"picture": NamedMedium(0, weights, ROWS, lambda: key)}
    wait_for(lambda: fetches.want(request, media, now=0), "the fetch ends")
    return fetches.of(request)["picture"].output


@pytest.mark.parametrize("key", ["missing", "short", "narrow", "integers", "text"])
def test_a_missing_or_malformed_encoder_output_is_a_miss(fetches, key):
    assert fetched(fetches, "a", key) is None


def test_fetched_outputs_are_bounded_by_fetched_bytes_max(fetches, cache):
    assert fetched(fetches, "a", "right") == cache.client.get("right")
    assert fetched(fetches, "b", "right") is None
    fetches.want("a", {}, now=0)
    assert fetched(fetches, "c", "right")


def test_a_fetched_output_is_discarded_when_the_weights_change(fetches):
    assert fetched(fetches, "a", "right")
    assert fetched(fetches, "a", "missing", weights="second") is None


def test_a_request_waits_only_until_its_deadline(fetches):
    released = threading.Event()
    media = {"picture": NamedMedium(0, "", ROWS, lambda: released.wait() and "right")}
    goes_on = [fetches.want("a", media, now) for now in (0, SECOND_NS - 1, SECOND_NS)]
    keys = fetches.keys_to_save({"a": [0]})
    released.set()
    assert keys == {}
    assert goes_on == [False, False, True]
