"""Torch replacements for the kernels that SGLang needs for recurrent layers and draft models.

They read and write SGLang's own pools, so a wrong page or state changes the output. Call them in
the engine's process before it starts.
"""

from __future__ import annotations

from copy import copy
from importlib import import_module
from itertools import pairwise

import torch
from torch.nn import functional

CHUNK = 64
"""SGLang expects the recurrent state at the start of each chunk of this many tokens."""


def patch(module, **names):
    vars(import_module(f"sglang.{module}")).update(names)


# -- gated delta networks, as in Qwen3-Next and Qwen3.5


def convolve(inputs, state, weights, bias):
    """Takes [channels, tokens], and leaves the last inputs in the state."""
    inputs = torch.cat([state.to(inputs.dtype), inputs.to(state.dtype).to(inputs.dtype)], dim=1)
    state.copy_(inputs[:, -state.shape[1] :])
    return functional.silu(functional.conv1d(inputs, weights[:, None], bias, groups=len(weights)))


def convolve_prefill(inputs, weights, bias, *, conv_states, cache_indices, query_start_loc, **more):
    conv_states[cache_indices[~more["has_initial_state"]]] = 0
    rows = zip(cache_indices.tolist(), pairwise(query_start_loc), strict=True)
    parts = [convolve(inputs[:, a:b], conv_states[slot], weights, bias) for slot, (a, b) in rows]
    return torch.cat(parts, dim=1)


def convolve_decode(inputs, states, weights, bias, _, conv_state_indices):
    rows = zip(inputs, conv_state_indices.tolist(), strict=True)
    return torch.cat([convolve(x[:, None], states[slot], weights, bias).T for x, slot in rows])


def gates(log_rate, a, b, bias):
    return -log_rate.exp() * functional.softplus(a + bias)[None], b.sigmoid()[None]


def delta_rule(q, k, v, g, beta, initial_state, initial_state_indices, cu_seqlens, **_):
    copies = v.shape[2] // k.shape[2]
    q, k = (functional.normalize(x[0], dim=-1).repeat_interleave(copies, 1) for x in (q, k))
    outputs, checkpoints = torch.empty_like(v), []
    for slot, (start, end) in zip(
        initial_state_indices.tolist(), pairwise(cu_seqlens), strict=True
    ):
        state = initial_state[slot]
        for count, at in enumerate(range(start, end)):
            if count % CHUNK == 0:
                checkpoints.append(state.clone())
            state *= g[0, at, :, None, None].exp()
            error = v[0, at, :, :, None] - state @ k[at, :, :, None]
            state += beta[0, at, :, None, None] * error * k[at, :, None]
            outputs[0, at] = (state @ q[at, :, :, None])[..., 0]
    return outputs, None, torch.stack(checkpoints)[None]


def delta_rule_decode(a, b, dt_bias, initial_state_source, **more):
    g, beta = gates(more["A_log"], a, b, dt_bias)
    return delta_rule(g=g, beta=beta, initial_state=initial_state_source, **more)[0]


def track_states(convolutions, states, sources, mask, targets, *_, **__):
    for pool in (convolutions, states):
        pool[:, targets[mask]] = pool[:, sources[mask]]


def gated_norm(norm, x, z):
    return functional.rms_norm(x, x.shape[-1:], norm.weight, norm.eps) * functional.silu(z)


def add_shared_expert(hidden, gate, shared, outputs):
    outputs += (hidden @ gate).sigmoid()[:, None] * shared


def never_pin():
    def unpinned(make):
        return lambda *arguments, pin_memory=False, **keywords: make(*arguments, **keywords)

    torch.tensor, torch.Tensor.pin_memory = unpinned(torch.tensor), lambda tensor: tensor


def for_recurrent_layers():
    never_pin()
    torch.ops.sgl_kernel.fused_gdn_gating_cpu = gates
    torch.ops.sgl_kernel.fused_sigmoid_gating_delta_rule_update_cpu = delta_rule_decode
    # On a CPU, SGLang would refuse the cache strategy that it uses on a GPU.
    patch("srt.arg_groups.mamba_hook", _platform_supports_mamba_cache_extra_buffer=lambda: True)
    patch("srt.layers.attention.linear.kernels.gdn_triton", chunk_gated_delta_rule=delta_rule)
    patch(
        "srt.layers.attention.linear.gdn_backend",
        causal_conv1d_fn=convolve_prefill,
        causal_conv1d_update=convolve_decode,
    )
    patch(
        "srt.layers.attention.hybrid_linear_attn_backend",
        track_mamba_states_all_layers=track_states,
    )
    patch("srt.models.qwen2_moe", fused_gate_sigmoid_mul_add=add_shared_expert)
    import_module("sglang.srt.models.qwen3_next").FusedRMSNormGated.forward = gated_norm


# -- speculative decoding, with a chain of draft tokens instead of a tree


def read_slots(rows, table, starts, ends, slots, *_):
    found = torch.cat([table[row, a:b] for row, a, b in zip(rows, starts, ends, strict=True)])
    slots[: len(found)] = found


def read_draft_slots(rows, table, lengths, slots, _, topk, steps):
    read_slots(rows, table, lengths, lengths + topk * steps, slots)


def write_slots(rows, table, starts, ends, slots, *_):
    for row, start, end in zip(rows, starts, ends, strict=True):
        table[row, start:end], slots = slots[: end - start], slots[end - start :]


def build_chain(_parents, _scores, lengths, _mask, positions, indices, children, siblings, *_):
    steps = torch.arange(indices.shape[1])
    positions.copy_((lengths[:, None] + steps).flatten())
    indices.copy_(torch.arange(indices.numel()).view_as(indices))
    children[:, :-1], children[:, -1], siblings[:] = steps[1:], -1, -1


def verify_chain(predicts, accept_index, accept_token_num, candidates, target_predict, **more):
    accept_token_num.copy_((candidates[:, 1:] == target_predict[:, :-1]).cumprod(1).sum(1))
    predicts[: target_predict.numel()] = target_predict.flatten()
    for row, count in enumerate(accept_token_num + 1):
        accept_index[row, :count] = more["retrive_index"][row, :count]


def fill_bonus_tokens(tokens, counts, bonus, stride):
    bonus.copy_(tokens.flatten()[torch.arange(len(counts)) * stride + counts - 1])


def gather_rows(rows, *tables):
    return [None if table is None else table[rows] for table in tables]


def for_draft_models():
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend

    extend = TorchNativeAttnBackend.forward_extend

    def extend_or_verify(backend, q, k, v, layer, batch, *arguments, **keywords):
        if batch.forward_mode.is_target_verify():
            batch = copy(batch)
            batch.extend_prefix_lens = batch.seq_lens
            batch.extend_seq_lens = torch.full_like(batch.seq_lens, batch.spec_info.draft_token_num)
            batch.seq_lens = batch.seq_lens + batch.extend_seq_lens
        return extend(backend, q, k, v, layer, batch, *arguments, **keywords)

    TorchNativeAttnBackend.forward_extend = extend_or_verify
    never_pin()
    torch.Tensor.record_stream = lambda *_: None
    patch("srt.arg_groups.speculative_hook", _disable_overlap_schedule_for_cpu=lambda _: None)
    patch("srt.mem_cache.allocation", assign_req_to_token_pool_cpu=write_slots)
    patch("srt.managers.overlap_utils", gather_spec_extras=gather_rows)
    patch("kernels.ops.speculative.eagle", fill_bonus_tokens_cpu=fill_bonus_tokens)
    patch(
        "kernels.ops.speculative.cache_locs",
        assign_extend_cache_locs_cpu=read_slots,
        assign_draft_cache_locs_contiguous_cpu=read_draft_slots,
    )
    patch(
        "kernels.ops.speculative.spec_tree",
        sgl_build_tree_kernel_efficient_cpu=build_chain,
        sgl_verify_tree_greedy_cpu=verify_chain,
    )


def for_mtp():
    """The test model has experts only in its MTP layer, where they come after the KV cache."""
    torch.cuda.synchronize = lambda *_: None
    experts = import_module("sglang.srt.models.deepseek_v2").DeepseekV2MoE
    experts.forward = lambda _, hidden, *__, **___: torch.zeros_like(hidden)


# -- attention data parallelism, whose batches may be padded or empty


def attend_prefill(_, queries, outputs, keys, values, table, rows, __, starts, counts, *___, **how):
    outputs.zero_()
    spans = pairwise([0, *counts.cumsum(0).tolist()])
    for row, start, (a, b) in zip(rows.tolist(), starts.tolist(), spans, strict=False):
        if a == b or start < 0:
            continue
        slots = table[row, : start + b - a].long()
        q, k, v = (x.transpose(0, 1) for x in (queries[a:b], keys[slots], values[slots]))
        causal = torch.ones(b - a, len(slots), dtype=torch.bool).tril(start)
        outputs[a:b] = functional.scaled_dot_product_attention(
            q, k, v, causal, scale=how["scaling"], enable_gqa=how["enable_gqa"]
        ).transpose(0, 1)
    return outputs


def attend_decode(backend, queries, outputs, keys, values, table, rows, lengths, *_, **how):
    batch = table, rows, lengths, lengths - 1, torch.ones_like(lengths)
    return attend_prefill(backend, queries, outputs, keys, values, *batch, **how)


def for_attention_dp():
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend as Backend

    never_pin()
    Backend._run_sdpa_forward_extend = attend_prefill
    Backend._run_sdpa_forward_decode = attend_decode
    Backend.get_cpu_graph_seq_len_fill_value = lambda _: 1
    Backend.get_cuda_graph_seq_len_fill_value = lambda _: 1
