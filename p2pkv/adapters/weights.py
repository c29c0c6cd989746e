"""The digest of the weights that a model holds now, through all updates. Needs torch.

Two things are known of them. The *tensors* that were loaded have the same digests in every engine,
whatever its devices and parallelism: at the start they come from the checkpoint's files, and later
from what passes the model's ``load_weights``. The *memory* of the parameters is sharded and packed
for the device, but it shows changes that were made in any other way.

While the memory is as the last complete load has left it, the tensors alone name the weights. So an
engine that has loaded a new checkpoint shares blocks with one that was started from it. Otherwise
both go into the digest, and the engine shares with those that were changed in the same way.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from p2pkv.adapters import logs, sampling
from p2pkv.adapters.checkpoints import Checkpoint
from p2pkv.adapters.settings import digest_of

log = logs.logger(__name__)

MEMORY_BUDGET_BYTES = 64 << 20
"""At most this much of a model's memory is read to learn whether it has changed."""
SPOT_CHECK_TENSORS, SPOT_CHECK_BYTES = 8, 4096
"""A spot check reads so many parameters, and so much of each."""
PATCH_CHECK_NUMBERS = 4096
"""This many numbers of a loaded tensor are checked to learn whether it is a sparse update."""
UNREADABLE = "unreadable"
NO_CHECKPOINT = Checkpoint({}, 256 << 10)

SAFETENSORS_DTYPES = {
    "float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2", "float8_e8m0fnu": "F8_E8M0",
    "int64": "I64", "int32": "I32", "int16": "I16", "int8": "I8", "uint8": "U8", "bool": "BOOL",
}  # fmt: skip


def unique() -> str:
    """Returns a digest that no other engine has, for weights of which nothing is certain."""
    return f"unknown-{secrets.token_hex(8)}"


class Weights:
    """Follows the weights of a ``torch.nn.Module``. Call it from the thread that runs the model,
    and not while the engine has given the memory of the weights away.

    ``checkpoint``: what the model has loaded, or None if only its memory tells.
    ``moves``: tells by its name whether the engine rearranges a parameter as it serves.
    """

    def __init__(
        self,
        model: Any,
        checkpoint: Checkpoint | None,
        *,
        moves: Callable[[str], bool] = lambda name: False,
    ) -> None:
        self._model = model
        self._moves = moves
        known = checkpoint or NO_CHECKPOINT
        self._quota = known.quota
        self._tensors = dict(known.tensors)
        self._all_names = frozenset(known.tensors)
        self._loaded_names: set[str] = set()
        """The tensors that have passed ``load_weights`` since the last digest."""
        self._hidden = self._hides_weights()
        self._doubt = unique() if checkpoint is None and self._hidden else ""
        """A random token while neither tensors nor memory tell what the model holds, and ""
        otherwise.
        """
        self._complete_load = self._state() if checkpoint is not None else None
        """The digests of tensors and memory after the last complete load."""
        self._just_loaded = False
        """True from a complete load until the end of the update that has made it."""
        self._spots: list[str] = []
        self._spots_digest = self._digest = ""
        self.digest()
        self._follow_loads()

    def digest(self) -> str:
        """Returns the digest of the weights. Reads a sample of every parameter."""
        self._just_loaded = False
        self._loaded_names.clear()
        tensors, memory = state = self._state()
        if self._doubt or state != self._complete_load:
            tensors = digest_of({"tensors": tensors, "memory": memory, "doubt": self._doubt})
        self._digest = tensors
        large = [name for name, p in self._parameters().items() if p.dim() > 1 and p.numel()]
        self._spots = large[:: -(-len(large) // SPOT_CHECK_TENSORS) or 1]
        self._spots_digest = self._read_spots()
        return self._digest

    def spot_check(self) -> str:
        """Returns the digest too, but trusts the last one if a few parameters are unchanged.

        That notices a trainer that writes to the model's memory without telling the engine.
        """
        if self._read_spots() != self._spots_digest:
            return self.digest()
        return self._digest

    def update_ended(self, *, by_engine: bool = True) -> bool:
        """Returns True if the update has loaded all tensors anew. May be called at any time.

        ``by_engine``: the engine has made the update itself, so all that it did to the memory
        after the load was to pack the weights. Any other caller may have changed them.
        """
        complete, self._just_loaded = self._just_loaded, False
        if complete and by_engine:
            self._complete_load = self._state()
        return complete

    def _note_if_complete(self) -> None:
        if self._all_names and self._all_names <= self._loaded_names:
            self._tensors = {name: self._tensors[name] for name in self._loaded_names}
            self._loaded_names.clear()
            self._doubt, self._just_loaded = "", True
            self._complete_load = self._state()

    def _state(self) -> tuple[str, str]:
        parameters = self._parameters()
        quota = sampling.quota((p.nbytes for p in parameters.values()), MEMORY_BUDGET_BYTES)
        memory = {name: _memory_digest(p, quota) for name, p in parameters.items()}
        return digest_of(self._tensors), digest_of(memory)

    def _read_spots(self) -> str:
        find = self._model.get_parameter  # an update may put another object in a parameter's place
        try:
            return digest_of({n: _memory_digest(find(n), SPOT_CHECK_BYTES) for n in self._spots})
        except AttributeError:
            return unique()

    def _parameters(self) -> Mapping[str, Any]:
        named = self._model.named_parameters()
        return {name: p for name, p in named if not self._moves(name)}

    def _hides_weights(self) -> bool:
        """Kernels for CPUs take weights into memory of their own, and leave an empty parameter."""
        return any(
            self._moves(name)
            or (p.is_cpu and not p.numel())
            or _memory_digest(p, SPOT_CHECK_BYTES) == UNREADABLE
            for name, p in self._model.named_parameters()
        )

    def _follow_loads(self) -> None:
        load = getattr(self._model, "load_weights", None)
        if load is None:
            return

        def load_weights(weights: Iterable[Any], *arguments: Any, **keywords: Any) -> Any:
            self._just_loaded, self._spots_digest = False, ""
            passing = self._passing(weights)
            try:
                # A caller that gives a list may count on the model going through it twice.
                given = passing if isinstance(weights, Iterator) else list(passing)
                result = load(given, *arguments, **keywords)
            except BaseException:
                self._distrust()
                raise
            self._note_if_complete()
            return result

        self._model.load_weights = load_weights

    def _passing(self, weights: Iterable[Any]) -> Iterator[Any]:
        for item in weights:
            try:
                self._note(*item)
            except Exception as error:  # whatever a trainer sends, its update must not fail here
                if not self._doubt:
                    log.warning("an update cannot be read, so no blocks are shared: %r", error)
                self._distrust()
            yield item

    def _note(self, name: str, tensor: Any) -> None:
        import torch

        if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.is_meta:
            # An engine may record what the model does to such a tensor, to plan later updates, so
            # it must not be touched. Only the memory will show what is loaded in this way.
            if self._hidden:
                self._distrust()
        elif _is_patch(tensor):
            changes = {"before": self._tensors.get(name, ""), "patch": _patch_digest(tensor)}
            self._tensors[name] = digest_of(changes)
        else:
            self._tensors[name] = loaded_digest(tensor, self._quota)
            self._loaded_names.add(name)

    def _distrust(self) -> None:
        self._doubt = unique()
        self._loaded_names.clear()


def loaded_digest(tensor: Any, quota: int) -> str:
    """Returns the digest that the tensor has in a safetensors file."""
    import torch

    dtype = str(tensor.dtype).removeprefix("torch.")
    flat = tensor.detach().contiguous().reshape(-1).view(torch.uint8)
    number, size, step = sampling.pieces(flat.numel(), quota)
    # On a CPU nothing is copied: torch would start its threads for each tensor.
    pieces = flat.as_strided((number, size), (step, 1)).cpu().numpy()
    sample = (piece.data for piece in pieces)
    return sampling.tensor_digest(SAFETENSORS_DTYPES.get(dtype, dtype), tensor.shape, sample)


def _is_patch(tensor: Any) -> bool:
    """Returns True for a sparse update, which vLLM sends as whole tensors with NaN for
    "unchanged".
    """
    flat = tensor.detach().reshape(-1)
    some = flat[:: flat.numel() // PATCH_CHECK_NUMBERS | 1]
    return bool(tensor.is_floating_point() and some.float().isnan().any())


def _patch_digest(tensor: Any) -> str:
    """Reads every number that the patch changes, since a sample could miss them all."""
    flat = tensor.detach().reshape(-1)
    places = (~flat.isnan()).nonzero().reshape(-1)
    parts = {"places": places, "values": flat[places]}
    return digest_of({name: loaded_digest(part, part.nbytes) for name, part in parts.items()})


def _memory_digest(parameter: Any, quota: int) -> str:
    """Reads in the order of memory, since a transposed parameter would be copied whole."""
    try:
        order = sorted(range(parameter.dim()), key=parameter.stride, reverse=True)
        return loaded_digest(parameter.data.permute(order), quota)
    except (RuntimeError, TypeError):  # it has no bytes yet, or keeps them in a format of its own
        return UNREADABLE
