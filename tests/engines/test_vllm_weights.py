"""The digest of a torch model's weights through updates. These tests need torch, and no engine."""

import pytest

from p2pkv.adapters import checkpoints
from p2pkv.adapters.weights import Weights

torch = pytest.importorskip("torch")


class Model(torch.nn.Module):
    """Like an engine's model, it holds its weights in another layout than their file."""

    def __init__(self, tensors):
        super().__init__()
        for name, tensor in tensors.items():
            setattr(self, name, torch.nn.Parameter(tensor.float().t(), requires_grad=False))

    def load_weights(self, weights):
        for name, tensor in weights:
            getattr(self, name).copy_(tensor.t())
        return "loaded"


def tensors(seed):
    torch.manual_seed(seed)
    return {
        "large": torch.randn(301, 70).bfloat16(), "scale": torch.randn(()),
        "float8": torch.randn(8, 8).to(torch.float8_e4m3fn),
    }  # fmt: skip


@pytest.fixture
def started(tmp_path):
    """Returns the model and the weights of an engine that starts from a checkpoint."""
    from safetensors.torch import save_file

    def start(seed, **more):
        save_file(tensors(seed), tmp_path / "model.safetensors")
        model = Model(tensors(seed))
        return model, Weights(model, checkpoints.read(tmp_path, budget=10_000), **more)

    return start


@pytest.mark.parametrize("kind", [list, iter])
def test_a_complete_update_gives_the_digest_of_an_engine_that_started_so(started, kind):
    model, weights = started(0)
    before, update = weights.digest(), list(tensors(1).items())
    for bucket in (update[:1], update[1:]):
        assert model.load_weights(kind(bucket)) == "loaded"
    assert before != weights.spot_check() == started(1)[1].digest()


def test_a_partial_update_is_shared_with_those_who_made_the_same(started):
    digests = []
    for name in ("scale", "scale", "float8"):
        model, weights = started(0)
        model.load_weights([(name, tensors(1)[name])])
        digests.append(weights.spot_check())
    assert digests[0] == digests[1]
    assert len({*digests, started(0)[1].digest(), started(1)[1].digest()}) == 4


def test_a_write_to_the_memory_is_noticed_also_right_after_a_complete_update(started):
    model, weights = started(0)
    model.load_weights(tensors(1).items())
    weights.update_ended()
    model.large.neg_()
    assert weights.spot_check() != started(1)[1].digest()
    model.large.neg_()
    assert weights.spot_check() == started(1)[1].digest()


def test_an_update_that_fails_leaves_a_digest_of_its_own_until_a_complete_one(started):
    digests = set()
    for _ in range(2):
        model, weights = started(0)
        with pytest.raises(AttributeError):
            model.load_weights([*tensors(1).items(), ("unknown", torch.ones(1))])
        digests.add(weights.spot_check())
    model.load_weights(tensors(1).items())
    assert len({*digests, started(1)[1].digest()}) == 3
    assert weights.spot_check() == started(1)[1].digest()


def test_parameters_that_the_engine_rearranges_are_no_update(started):
    model, weights = started(0, moves=lambda name: name == "large")
    before = weights.digest()
    model.large.neg_()
    assert weights.digest() == before


def test_without_a_checkpoint_the_memory_tells_unless_some_of_it_is_hidden():
    def digest(seed, **more):
        return Weights(Model(tensors(seed) | more), None).digest()

    assert digest(0) == digest(0) != digest(1)
    for hidden in (torch.empty(0), torch.empty(2, 2, device="meta")):
        assert digest(0, packed=hidden) != digest(0, packed=hidden)
