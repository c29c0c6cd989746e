"""The copies of SGLang's linker follow the forward pass, which runs on a stream of its own.

This needs no SGLang. With overlap scheduling, SGLang frees and allocates slots while the last
forward pass may still use them.
"""

import os
from contextlib import closing, contextmanager, nullcontext
from random import Random
from unittest import mock

import numpy as np
import pytest
from gpu_clients import await_direct_path
from gpus import IS_REAL, assert_same, noise, opened
from timeouts import PATIENT
from vllmside import FINGERPRINT, runs_of
from ways import KIB

from p2pkv.adapters.blocks.plans import Transfer
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.sglang.linker.copies import Copies
from p2pkv.adapters.sglang.linker.memory import KV, RankMemory
from p2pkv.adapters.sglang.linker.options import LinkerOptions
from p2pkv.adapters.sglang.linker.tree import Slots
from p2pkv.adapters.worker.batches import GroupMemory
from p2pkv.adapters.worker.pages import TorchPages
from p2pkv.commands.gpu.checks.registering import register_all
from p2pkv.testing.waiting import wait_for

pytestmark = pytest.mark.processes

PAGE_TOKENS = 64
LAYERS, PAGES, PAGE_BYTES = (16, 32, 128 * KIB) if IS_REAL else (4, 8, 16 * KIB)
STEP_S, TIMEOUT_S = 0.5, 30


@pytest.fixture
def gpu():
    with opened("torch") as gpu:
        yield gpu


class Rank:
    """Saves a prompt from the even pages of its pool, and loads it into the odd ones."""

    def __init__(self, gpu, cache):
        self._gpu, self._forward = gpu, gpu.new_stream("side")
        # SGLang allocates each layer by itself. The mock lets no tensor span several allocations.
        shapes = [(2 * PAGES, PAGE_BYTES)] * LAYERS
        self._layers = [gpu.zeros(*shape) for shape in shapes] if IS_REAL else gpu.layers(shapes)
        self._options = LinkerOptions(staging_bytes=4 * LAYERS * PAGES * PAGE_BYTES)
        self._order = Random(0).sample(range(PAGES), PAGES)
        self._slots = [self._slots_of(parity) for parity in (0, 1)]
        memory = RankMemory([KV], [GroupMemory(TorchPages(self._layers), 0)], "")
        where = {"page_tokens": PAGE_TOKENS, "rank": 0, "hosts": ["host"]}
        self.copies = Copies(
            cache, memory, self._options, Tally(), forward_stream=self._forward, **where
        )

    def _slots_of(self, parity):
        pages = 2 * np.array(self._order)[:, None] + parity
        indices = (pages * PAGE_TOKENS + np.arange(PAGE_TOKENS)).ravel()
        return [Slots(0, range(PAGES), self._gpu.upload(indices))]

    def _step(self):
        """Queues a slow forward pass that writes all pages. Returns what it writes."""
        contents = [noise(2 * PAGES, PAGE_BYTES) for _ in self._layers]
        self._sources = list(map(self._gpu.upload, contents))
        with self._gpu.on(self._forward):
            self._gpu.stall(STEP_S)
            for layer, source in zip(self._layers, self._sources, strict=True):
                self._gpu.copy(layer, source)
        return np.hstack(contents)

    def _transfer(self):
        run = self._options.run_pages(PAGE_TOKENS)
        return Transfer(1, "request", runs_of(self._hashes, list(range(PAGES)), 0, PAGES, run))

    def save(self):
        self._hashes, self._saved = [os.urandom(32) for _ in range(PAGES)], self._step()
        self.copies.save(FINGERPRINT, [self._transfer()], self._slots[0])
        self.copies.begin()
        ended = wait_for(self._take_saves, "the save ends", TIMEOUT_S)
        assert not ended.failed

    def _take_saves(self):
        done = self.copies.take_done()
        return done if done and done.counts else None

    def load(self):
        self._last_step = self._step()
        loaded = self.copies.load(FINGERPRINT, self._transfer(), self._slots[1])
        self.copies.begin()
        wait_for(lambda: self.copies.finish_loads() or loaded.done(), "the load ends", TIMEOUT_S)
        assert loaded.result()

    def check(self):
        expected = self._last_step.copy()
        expected[1::2] = self._saved[::2]
        assert_same(np.hstack(list(map(self._gpu.download, self._layers))), expected)


@contextmanager
def a_rank(gpu, cluster):
    with cluster.client() as kv, Cache(kv, PATIENT) as cache:
        cache.connect(TIMEOUT_S)
        await_direct_path(kv, gpu)
        assert not register_all(kv, 0)
        rank = Rank(gpu, cache)
        with closing(rank.copies):
            # A first transfer may wait by accident, as when it loads a kernel.
            rank.save()
            rank.load()
            yield rank
        kv.delete_range("")


def test_saves_and_loads_follow_the_forward_pass(gpu, cluster):
    with a_rank(gpu, cluster) as rank:
        rank.save()
        rank.load()
        rank.check()


@pytest.mark.long
@pytest.mark.parametrize("early", ["save", "load"])
def test_a_transfer_that_does_not_wait_for_the_forward_pass_is_exposed(gpu, cluster, early):
    with a_rank(gpu, cluster) as rank:
        for name in ("save", "load"):
            with (
                mock.patch.object(Copies, "_ready", return_value=[])
                if name == early
                else nullcontext()
            ):
                getattr(rank, name)()
        with pytest.raises(AssertionError, match=r"numbers in the shape .* differ"):
            rank.check()
