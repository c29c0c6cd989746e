"""A GPU writes only the blocks that it is given, in any layout and in either mode of torch."""

from itertools import permutations

import pytest

pytest.importorskip("torch")

import torch
from fakecuda import FakeCuda
from fakecuda.torch_shim import FakeTorchGpu

from p2pkv.adapters.worker import pages as pages_module
from p2pkv.adapters.worker.pages import TorchPages, pages_by_head

BLOCKS, SAVED, LOADED, CLEARED = 8, [4, 1, 2], [7, 0, 5], [3, 6]


@pytest.fixture(params=[False, True], ids=["usual", "deterministic"])
def check(request, shim, monkeypatch):
    """The mode is set only when the pages exist, as a trainer in the engine's process may do."""

    def check(memory, layers, pages):
        chance = torch.Generator().manual_seed(0)
        memory, layers = shim.contents(memory), shim.contents(layers)
        before = [each.random_(1, 256, generator=chance).clone() for each in memory]
        for layer in layers:
            blocks = layer.unflatten(0, (BLOCKS, -1))
            blocks[LOADED], blocks[CLEARED] = blocks[SAVED], 0
        expected = [each.clone() for each in memory]
        for each, original in zip(memory, before, strict=True):
            each.copy_(original)
        monkeypatch.setattr(pages_module, "SORTED_BYTES", 3 * pages.block_bytes)
        torch.use_deterministic_algorithms(request.param)
        pages.gather(SAVED, buffer := pages.staging(len(SAVED)))
        buffer.wait()
        pages.scatter(buffer, LOADED)
        pages.clear(CLEARED, buffer.stream)
        assert shim.gpu.faults == []
        assert all(map(torch.equal, memory, expected))

    yield check
    torch.use_deterministic_algorithms(False)


@pytest.fixture
def shim():
    with FakeTorchGpu(FakeCuda()).installed() as shim:
        yield shim


@pytest.mark.long_unless("*-LBHNC-*", "*-LBNHC-*", "*-BLHNC-*", "*-NHBLC-*")
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("layout", ["".join(axes) + "C" for axes in permutations("LBHN")])
def test_only_the_given_blocks_are_written_in_every_cache_layout(shim, check, layout, parts):
    sizes = {"L": 3, "B": BLOCKS * parts, "H": 4, "N": 5, "C": 48}
    memory = shim.layers(1, *map(sizes.get, layout))
    caches = dict(enumerate(memory[0].permute(*map(layout.index, "LBHNC")).unbind()))
    check(memory, list(caches.values()), pages_by_head(caches, list(caches), BLOCKS, 2))


@pytest.mark.parametrize("padding", [0, 8])
@pytest.mark.parametrize("sizes", [(1024, 1024), (8448, 1152) * 2, (33, 33)], ids=str)
def test_only_the_given_blocks_are_written_when_layers_have_separate_storages(
    shim, check, sizes, padding
):
    memory = shim.layers_of([(BLOCKS, size + padding) for size in sizes])
    layers = [each[:, :size] for each, size in zip(memory, sizes, strict=True)]
    check(memory, layers, TorchPages(layers))
