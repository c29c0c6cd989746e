"""As ``worker_extension_cls``, makes p2pkv take the cache for a packed format, which CPUs lack."""

import torch

from p2pkv.adapters.vllm import internals

internals.cached_numbers = lambda _, cache: [(cache, torch.uint8)]


class Extension:
    pass
