"""Writes one number, a *mark*, in place of each token's KV data and each state, and checks it.

A token's mark is its id. A recurrent state's is the sum of the ids that it has seen, which float32
holds exactly. A GPU copies to and from SGLang's host pools at no cost to the CPU, so only marks are
copied there. A store moves whole pages and states.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost as HostStates
from sglang.srt.mem_cache.pool_host.mha import MHATokenToKVPoolHost as HostPages

from ..busy.workloads import WINDOW_TOKENS

FILLER = 1
"""p2pkv would take a layer of zeros for one that is not written."""


def _of_tokens(layers: Any) -> Any:
    return layers[-1][:, -1, -1]


def _of_states(layers: Any) -> Any:
    return layers[-1][:, -1, -1, -1]


def fill_host_pool(pool: Any) -> None:
    is_states = isinstance(pool, HostStates)
    for buffer in [pool.temporal_buffer, *pool.conv_buffer] if is_states else [pool.kv_buffer]:
        buffer.fill_(FILLER)


def copy_only_marks() -> None:
    """Replaces the copies between the GPU and SGLang's host pools."""

    def both(pool: Any) -> tuple[Any, Any]:
        if isinstance(pool, HostStates):
            on_host = pool.temporal_buffer[:, -1, -1, -1, -1, -1]
            return on_host, _of_states(pool.buffer_info.temporal)
        return pool.v_buffer[:, -1, -1, -1], _of_tokens(pool.device_v_buffers)

    def to_host(pool: Any, _: Any, host: Any, device: Any, *__: Any, **___: Any) -> None:
        on_host, on_gpu = both(pool)
        on_host[host] = on_gpu[device]

    def to_gpu(pool: Any, _: Any, host: Any, device: Any, layer: int, *__: Any, **___: Any) -> None:
        if layer == 0:
            on_host, on_gpu = both(pool)
            on_gpu[device] = on_host[host]

    for kind in (HostPages, HostStates):
        kind.backup_from_device_all_layer, kind.load_to_device_per_layer = to_host, to_gpu


class Marks:
    """The marks in the pools of one scheduler's GPU."""

    def __init__(self, scheduler: Any) -> None:
        self._page_size, self._requests = scheduler.page_size, scheduler.req_to_token_pool
        allocator = scheduler.token_to_kv_pool_allocator
        self._pool = allocator.get_kvcache()
        self._full = self._prepared(getattr(self._pool, "full_kv_pool", self._pool))
        self._windows = self._states = None
        if hasattr(self._pool, "swa_kv_pool"):
            self._windows = self._prepared(self._pool.swa_kv_pool)
        if getattr(self._requests, "mamba_pool", None) is not None:
            self._states = _of_states(self._requests.mamba_pool.mamba_cache.temporal)

    @staticmethod
    def _prepared(pool: Any) -> Any:
        for layer in (*pool.k_buffer, *pool.v_buffer):
            layer.fill_(FILLER)
        return _of_tokens(pool.v_buffer)

    def _window_slots(self, slots: Any) -> Any:
        return self._pool.translate_loc_from_full_to_swa(slots).long()

    def _state_slots(self, step: Any) -> Any:
        return self._requests.get_mamba_indices(step.req_pool_indices).long()

    def wrong_pages(self, requests: list[Any], step: Any) -> int:
        """Counts the cached pages and states of a prefill step that differ from its prompts."""
        wrong = 0
        for number, slots, tokens in self._prefixes(requests, step):
            wrong += self._pages_with(self._full[slots].long() != tokens)
            if self._windows is not None:
                start = max(0, len(slots) - WINDOW_TOKENS + 1)
                marks = self._windows[self._window_slots(slots[start:])]
                wrong += self._pages_with(marks.long() != tokens[start:], start)
            if self._states is not None:
                wrong += int(self._states[self._state_slots(step)[number]] != tokens.sum())
        return wrong

    def _prefixes(self, requests: list[Any], step: Any) -> Iterator[tuple[int, Any, Any]]:
        rows = zip(requests, step.req_pool_indices, step.extend_prefix_lens_cpu, strict=True)
        for number, (request, row, cached) in enumerate(rows):
            if cached:
                tokens = torch.frombuffer(request.full_untruncated_fill_ids[:cached], dtype=int)
                yield number, self._requests.req_to_token[row, :cached].long(), tokens

    def _pages_with(self, differs: Any, start: int = 0) -> int:
        return len(((differs.nonzero() + start) // self._page_size).unique())

    def write(self, tokens: Any, step: Any) -> None:
        marks = tokens.to(torch.bfloat16)
        self._full[step.out_cache_loc] = marks
        if self._windows is not None:
            self._windows[self._window_slots(step.out_cache_loc)] = marks
        if self._states is not None:
            self._advance_states(tokens, step)

    def _advance_states(self, tokens: Any, step: Any) -> None:
        """Also writes the checkpoints that SGLang asks for, which become the cached states."""
        slots, is_tracked = self._state_slots(step), step.mamba_track_mask
        if step.forward_mode.is_extend():
            parts = tokens.split(list(step.extend_seq_lens_cpu))
            added = torch.stack([part.sum() for part in parts])
            if (lengths := step.mamba_track_aligned_lens()) is None:
                is_tracked = None
            else:
                pairs = zip(parts, lengths.tolist(), strict=True)
                tracked = torch.stack([part[:length].sum() for part, length in pairs])
        else:
            added = tracked = tokens
        before = self._states[slots]
        self._states[slots] = before + added
        if is_tracked is not None:
            targets = step.mamba_track_indices[is_tracked].long()
            self._states[targets] = (before + tracked)[is_tracked]
