"""The check of a model's output flags exactly the blocks of the tokens that have NaNs."""

import pytest

pytest.importorskip("torch")

import torch
from fakecuda import FakeCuda
from fakecuda.torch_shim import FakeTorchGpu

from p2pkv.adapters.vllm.worker.output_check import OutputCheck

BLOCKS, SIZES = 9, {"full": 4, "window": 2}


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), -float("inf")])
def test_a_flag_lasts_until_its_block_is_computed_or_loaded_again(bad):
    output = OutputCheck()
    checks = {name: output.add(name, BLOCKS, size, "cpu") for name, size in SIZES.items()}

    def step(slots, spoiled=()):
        hidden = torch.ones(len(slots), 8, dtype=torch.bfloat16)
        hidden[list(spoiled), 3] = bad
        output.note(hidden, dict.fromkeys(SIZES, torch.tensor(slots)))

    def flagged():
        return [[b for b in range(BLOCKS) if not c.leading([b], None)] for c in checks.values()]

    step([4, 5, 6, 16, -1], spoiled=[2, 3, 4])  # The last token is padding.
    assert flagged() == [[1, 4], [3, 8]]
    step([7, 17])
    assert flagged() == [[1, 4], [3, 8]]
    step([4, 5, 6])
    assert flagged() == [[4], [8]]
    output.clear([4, 8])
    assert flagged() == [[], []]


def test_a_load_clears_flags_on_a_gpu_without_waiting_for_queued_steps():
    with FakeTorchGpu(FakeCuda()).installed() as shim:
        output = OutputCheck()
        output.add("full", BLOCKS, 4, shim.device)
        ((flags, _),) = output._groups.values()
        shim.contents(flags).fill_(1)
        output.clear([4, 8])
        assert shim.contents(flags).all()
        shim.gpu.drain()
        assert [b for b in range(BLOCKS) if not shim.contents(flags)[1 + b]] == [4, 8]
        assert shim.gpu.faults == []
