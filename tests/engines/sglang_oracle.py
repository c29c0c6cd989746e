"""Checks, inside SGLang's schedulers, what each forward pass reads and what each copy touches.

The model's kernels are replaced. A token's keys and values, and the recurrent state after it, are
its *stamp*: a number that depends on the request's salt and all tokens so far. They reach the pools
by SGLang's own code, so each pass can tell whether its pages, windows and states are its own. The
next token follows from the stamp, so the test knows every output.

A copy lasts from the worker's start of it to the worker's report, and is delayed at random. Until
then its pages must not be free, and nothing else may write them. A load first spoils its pages, as
an unfinished copy on a GPU would.
"""

from __future__ import annotations

import ctypes
import json
import random
import sys
import threading
import time
import zlib
from array import array
from concurrent.futures import Future
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import sglang_kernels
from sglang_linked import PAGE, shared

from p2pkv.adapters.sglang.wrapping import follow, precede

STAMPS, TAGS = 1_048_573, 16
"""A number in a pool is ``stamp * TAGS + tag``, which float32 holds exactly."""
WEIGHTS = np.random.default_rng(0).integers(1, STAMPS, 1 << 14)
SPOILT = 0x7B
"""Four of these bytes are a finite number, so the check for NaNs hides no wrong save."""
BUGS = ("none", "early_unlock", "early_load_report")


def stamps_of(tokens: Any, salt: str | None) -> np.ndarray:
    start = zlib.crc32((salt or "").encode())
    return (start + np.cumsum(np.asarray(tokens, np.int64) * WEIGHTS[: len(tokens)])) % STAMPS


def token_after(stamps: np.ndarray) -> int:
    return 2 + int(stamps[-1]) % 510


def output_of(prompt: list[int], salt: str | None, count: int) -> list[int]:
    tokens = list(prompt)
    for _ in range(count):
        tokens.append(token_after(stamps_of(tokens, salt)))
    return tokens[len(prompt) :]


def tag_of(rank: int, layer: int, is_value: bool = False) -> int:
    return 4 * rank + 2 * layer + is_value


class Controls(ctypes.Structure):
    """The test changes these only while the engine is idle, so that all ranks agree."""

    _fields_ = (
        ("seed", ctypes.c_longlong),
        ("delay_s", ctypes.c_double),
        ("retraction_steps", ctypes.c_int),
        ("bug", ctypes.c_int),
    )


class Row(NamedTuple):
    """A request in a forward pass, which computes its tokens from ``start`` on."""

    number: int
    start: int
    stamps: np.ndarray


class Copy(NamedTuple):
    is_load: bool
    pages: set[tuple[int, int]]
    """The layer group and the number of each."""
    before: list[Any]


class Oracle:
    """A hook of ``Linked``. It appends its findings to a file, which ``take`` reads in the test."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self.controls, self._path, self._read = shared(Controls), path, 0

    def take(self) -> list[list[Any]]:
        """Returns new events: ["failure", text], ["count", name] or ["page", hash, stamps]."""
        with self._path.open("rb") as file:
            file.seek(self._read)
            lines = [line for line in file if line.endswith(b"\n")]
        self._read += sum(map(len, lines))
        return list(map(json.loads, lines))

    def __call__(self) -> None:
        self._file, self._lock = self._path.open("ab", buffering=0), threading.Lock()
        self._seed, self._random = -1, random.Random(0)
        self._named: set[str] = set()
        self._texts: dict[int, list[int]] = {}
        self._copies: dict[int, Copy] = {}
        self._watch_scheduler()
        self._replace_kernels()
        self._watch_copies()
        self._plant_bugs()

    def _note(self, *event: Any) -> None:
        self._file.write(json.dumps(event).encode() + b"\n")

    def _fail(self, text: str) -> None:
        self._note("failure", text)

    # -- the scheduler

    def _watch_scheduler(self) -> None:
        from sglang.srt.managers.scheduler import Scheduler

        precede(Scheduler, "process_input_requests", lambda given: self._step(given[0]))
        precede(Scheduler, "run_batch", lambda given: self._batch_begins(given[1]))
        precede(Scheduler, "maybe_sleep_on_idle", lambda _: self._check_no_locks())

    def _step(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        if self._seed != self.controls.seed:
            self._seed = self.controls.seed
            self._random.seed(self._seed)
            self._named.clear()
        self._check_not_free()

    def _batch_begins(self, batch: Any) -> None:
        self._requests = list(batch.reqs)
        module, steps = sys.modules["sglang.srt.managers.scheduler"], self.controls.retraction_steps
        vars(module).update(TEST_RETRACT=bool(steps), TEST_RETRACT_INTERVAL=steps)
        self._check_not_free()

    def _check_no_locks(self) -> None:
        """SGLang's own check, which has just passed, accepts locked nodes."""
        cache = self._scheduler.tree_cache
        locked = [cache.tree_core.component_protected_size(c) for c in cache.tree_components]
        if any(locked):
            self._fail(f"an idle scheduler has locked slots: {locked}")
        if self._copies:
            self._fail("a scheduler is idle during a copy")
        self._note("count", "idle checks")

    # -- forward passes

    def _replace_kernels(self) -> None:
        sglang_kernels.delta_rule = self._delta_rule
        sglang_kernels.for_recurrent_layers()  # SGLang's modules need these at their import.
        import torch
        from sglang.srt.layers.attention.linear.gdn_backend import GDNAttnBackend
        from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend
        from sglang.srt.model_executor.model_runner import ModelRunner

        def skip_mlps(given: Any) -> None:
            for layer in given[0].model.model.layers:
                layer.mlp.forward = lambda hidden, *_, **__: hidden

        follow(ModelRunner, "load_model", skip_mlps)  # They would only take time.
        precede(ModelRunner, "forward", lambda given: self._pass_begins(given[1]))
        ModelRunner.sample = lambda *_, **__: torch.tensor(
            [token_after(row.stamps) for row in self._rows], dtype=torch.int32
        )
        for mode in ("extend", "decode"):
            name, attention = f"forward_{mode}", TorchNativeAttnBackend
            setattr(attention, f"_run_sdpa_{name}", lambda _, __, out, *___, **____: out.zero_())
            setattr(attention, name, self._attention(getattr(attention, name)))
            setattr(GDNAttnBackend, name, self._recurrence(getattr(GDNAttnBackend, name)))

    def _pass_begins(self, batch: Any) -> None:
        from torch.distributed import get_rank

        self._rank, self._rows = get_rank(), []
        self._is_prefill = batch.forward_mode.is_extend()
        numbers, ends = batch.req_pool_indices.tolist(), batch.seq_lens.tolist()
        for at, (request, number, end) in enumerate(
            zip(self._requests, numbers, ends, strict=True)
        ):
            if self._is_prefill:
                start = int(batch.extend_prefix_lens[at])
                self._texts[number] = list(request.full_untruncated_fill_ids[:end])
                if request.output_ids:
                    self._note("count", "resumed prefills")
            else:
                start = end - 1
                self._texts[number][start:] = [int(batch.input_ids[at])]
            stamps = stamps_of(self._texts[number], request._user_cache_salt)
            self._rows.append(Row(number, start, stamps))
            if end // PAGE > start // PAGE:
                self._name_pages(request, self._texts[number], stamps)

    def _name_pages(self, request: Any, tokens: list[int], stamps: np.ndarray) -> None:
        from sglang.srt.mem_cache.radix_cache import RadixKey
        from sglang.srt.mem_cache.utils import get_storage_hash_str

        key = RadixKey.from_req(request, array("q", tokens)).page_aligned(PAGE)
        for at, name in enumerate(get_storage_hash_str(key, None, page_size=PAGE)):
            if name not in self._named:
                self._named.add(name)
                self._note("page", name, stamps[at * PAGE : (at + 1) * PAGE].tolist())

    def _numbers(self, stamps: Any, layer: int, is_value: bool = False) -> Any:
        import torch

        return torch.as_tensor(stamps * TAGS + tag_of(self._rank, layer, is_value)).float()

    def _computed(self, like: Any, layer: int, is_value: bool = False) -> Any:
        """Returns a tensor with the stamps of this pass's tokens."""
        stamps = np.concatenate([row.stamps[row.start :] for row in self._rows])
        numbers = self._numbers(stamps, layer, is_value)
        return numbers.view(-1, *[1] * (like.dim() - 1)).expand_as(like).contiguous()

    def _wrong_read(self, what: str, row: Row) -> None:
        step = "prefill" if self._is_prefill else "decode step"
        self._fail(f"a {step} from token {row.start} reads a wrong {what} on rank {self._rank}")

    def _attention(self, attend: Any) -> Any:
        def stamped(backend: Any, q: Any, k: Any, v: Any, layer: Any, *more: Any, **named: Any):
            number, window = layer.layer_id, max(0, layer.sliding_window_size or 0)
            k, v = self._computed(k, number), self._computed(v, number, is_value=True)
            output = attend(backend, q, k, v, layer, *more, **named)
            pools = backend.kv_layers.read(number)
            for row in self._rows:
                first = max(0, row.start - window) if window else 0
                slots = backend.req_to_token_pool.req_to_token[row.number, first : len(row.stamps)]
                if window:
                    slots = backend.token_to_kv_pool.translate_loc_from_full_to_swa(slots.long())
                for is_value, pool in enumerate((pools.key(), pools.value())):
                    right = self._numbers(row.stamps[first:], number, bool(is_value))
                    wrong = (pool[slots].flatten(1) != right[:, None]).any(1).nonzero()
                    if len(wrong):
                        at = (first + int(wrong[0])) // PAGE
                        self._wrong_read(f"{'window' if window else 'page'} at page {at}", row)
                        break
            return output

        return stamped

    def _recurrence(self, advance: Any) -> Any:
        def stamped(backend: Any, layer: Any, forward_batch: Any, mixed_qkv: Any, **named: Any):
            self._layer = number = layer.layer_id
            states = backend.state_layer_cache(number)
            slots = backend.forward_metadata.mamba_cache_indices.tolist()
            for row, slot in zip(self._rows, slots, strict=True):
                inputs = states.conv[0][slot]
                if row.start >= inputs.shape[1]:
                    right = self._numbers(row.stamps[: row.start][-inputs.shape[1] :], number)
                    if (inputs != right).any() or (states.temporal[slot] != right[-1]).any():
                        self._wrong_read("state", row)
            return advance(
                backend, layer, forward_batch, self._computed(mixed_qkv, number), **named
            )

        return stamped

    def _delta_rule(self, v: Any, initial_state: Any, initial_state_indices: Any, **_: Any) -> Any:
        import torch

        starts = []
        for row, slot in zip(self._rows, initial_state_indices.tolist(), strict=True):
            numbers = self._numbers(row.stamps, self._layer)
            starts.append(numbers.roll(1)[row.start :: sglang_kernels.CHUNK])
            initial_state[slot] = numbers[-1]
        checkpoints = torch.cat(starts).view(1, -1, 1, 1, 1).expand(1, -1, *initial_state.shape[1:])
        return torch.zeros_like(v), None, checkpoints

    # -- copies

    def _watch_copies(self) -> None:
        from p2pkv.adapters.worker.loads import Loader
        from p2pkv.adapters.worker.saves import Saver
        from p2pkv.adapters.worker.worker import ConnectorWorker

        def start(given: Any) -> None:
            worker, plan = given
            self._groups = worker._groups
            self._delay(0.1)
            for transfer in plan.loads:
                self._copy_begins(transfer, is_load=True)
            for transfer in plan.saves:
                self._copy_begins(transfer, is_load=False)

        def load(given: Any) -> None:
            self._delay()
            self._check_unwritten(self._copies[given[1].transfer.job])

        precede(ConnectorWorker, "start_loads", start)
        precede(ConnectorWorker, "start_saves", start)
        precede(Loader, "_load", load)
        precede(Saver, "_put", lambda _: self._delay())
        precede(Loader, "_report", lambda given: self._load_ends(given[1].transfer, given[2]))
        precede(Saver, "_save_ended", lambda given: self._save_ends(given[1].transfer, given[2]))

    def _delay(self, scale: float = 1.0) -> None:
        time.sleep(scale * self.controls.delay_s * self._random.choice((0, 0, 0.1, 0.3, 1)))

    def _memory_of(self, pages: set[tuple[int, int]]) -> list[Any]:
        layers = [group.pages._layers for group in self._groups]
        return [layer.numpy()[page] for group, page in sorted(pages) for layer in layers[group]]

    def _copy_begins(self, transfer: Any, *, is_load: bool) -> None:
        pages = {(run.group, page) for run in transfer.runs for page in run.blocks}
        with self._lock:
            if any((is_load or c.is_load) and c.pages & pages for c in self._copies.values()):
                self._fail("a load writes pages that another copy uses")
            for memory in self._memory_of(pages) if is_load else ():
                memory.fill(SPOILT)
            before = [memory.copy() for memory in self._memory_of(pages)]
            self._copies[transfer.job] = Copy(is_load, pages, before)

    def _check_unwritten(self, copy: Copy) -> None:
        if not all(map(np.array_equal, self._memory_of(copy.pages), copy.before)):
            self._fail(f"pages are written during a {'load' if copy.is_load else 'save'}")

    def _load_ends(self, transfer: Any, loaded: int) -> None:
        with self._lock:
            del self._copies[transfer.job]
        self._note("count", "loads" if loaded == len(transfer.blocks) else "failed loads")

    def _save_ends(self, transfer: Any, failures: Any) -> None:
        with self._lock:
            self._check_unwritten(self._copies.pop(transfer.job))
        kind = "write-backs" if transfer.is_write_back else "saves"
        self._note("count", f"failed {kind}" if failures else kind)

    def _check_not_free(self) -> None:
        with self._lock:
            if not self._copies:
                return
            pools = self._scheduler.token_to_kv_pool_allocator
            lists = [getattr(pools, "full_attn_allocator", pools).get_all_free_pages()]
            if windows := getattr(pools, "swa_attn_allocator", None):
                lists.append(windows.get_all_free_pages())
            if pools.state_slots is not None:
                lists.append(pools.state_slots.free_slots)
            free = {(group, page) for group, own in enumerate(lists) for page in own.tolist()}
            for copy in self._copies.values():
                if copy.pages & free:
                    self._fail(f"pages are free during a {'load' if copy.is_load else 'save'}")

    # -- bugs that the oracle must find

    def _plant_bugs(self) -> None:
        from p2pkv.adapters.sglang.linker.copies import Copies
        from p2pkv.adapters.sglang.linker.saving import TreeSaver

        def unlock(given: Any) -> None:
            for each in given[0]._running if BUGS[self.controls.bug] == "early_unlock" else ():
                given[0]._tree.unlock(each.locks)
                each.locks = []

        load = Copies.load

        def load_and_report(*arguments: Any) -> Future[bool]:
            future = load(*arguments)
            if BUGS[self.controls.bug] == "early_load_report":
                (future := Future[bool]()).set_result(True)
            return future

        follow(TreeSaver, "start", unlock)
        Copies.load = load_and_report
