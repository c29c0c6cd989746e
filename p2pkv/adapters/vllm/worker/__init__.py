"""Describes a vLLM worker's KV cache to ``adapters.worker``, which copies its blocks.

``reserve`` reserves GPU memory for the staging buffers, before vLLM sizes its cache. ``memory``
determines what this rank holds of each layer, and splits it by KV head where possible.
``equal_ranks`` and ``sparse_attention`` find the ranks that hold the same bytes. ``output_check``
looks for NaNs in the model's output, where the cache's format hides them.
"""
