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


def test_a_write_to_the_memory_is_noticed_also_within_a_complete_update(started):
    model, weights = started(0)
    model.load_weights(tensors(1).items())
    model.large.neg_()
    assert weights.update_ended(by_engine=False)
    assert weights.spot_check() != started(1)[1].digest()
    model.large.neg_()
    assert weights.spot_check() == started(1)[1].digest()


def test_what_the_engine_does_to_the_memory_in_its_own_update_is_packing(started):
    model, weights = started(0)
    model.load_weights(tensors(1).items())
    model.large.neg_()
    assert weights.update_ended()
    assert weights.spot_check() == started(1)[1].digest()


def test_a_sparse_update_builds_on_the_weights_before_it(started):
    def patched(seed, place):
        model, weights = started(seed)
        patch = {name: torch.full(t.shape, torch.nan) for name, t in tensors(0).items()}
        patch["large"][place] = 1
        model.load_weights(patch.items())
        return weights.digest()

    assert patched(0, (99, 9)) == patched(0, (99, 9))
    assert len({patched(0, (99, 9)), patched(1, (99, 9)), patched(0, (99, 10))}) == 3


def test_tensors_with_which_an_engine_traces_the_load_are_not_touched(started):
    class Tracing(torch.Tensor):
        calls = 0

        @classmethod
        def __torch_function__(cls, function, types, args=(), kwargs=None):
            cls.calls += 1
            return torch.zeros(())

    model, weights = started(0)
    before = weights.digest()
    model.scale.copy_ = lambda tensor: None
    model.load_weights([("scale", torch.zeros(()).as_subclass(Tracing))])
    assert Tracing.calls == 1  # that of the model itself
    assert weights.spot_check() == before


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
