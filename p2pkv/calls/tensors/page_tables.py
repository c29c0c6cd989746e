"""Limits the node memory that vLLM's connector and the Mooncake shim register with CUDA."""

REGISTERED_BYTES_MIN = 64 << 30
"""The node memory that may be registered by default, even if no GPU memory was reserved for its
page tables. Those take 128 MiB."""


def registration_limit(configured: int | None, reserved_for: int = 0) -> int:
    """Returns how much node memory a process may register, so that page tables do not fill its GPU.

    ``reserved_for`` is the node memory for whose page tables the caller reserves GPU memory.
    """
    return max(reserved_for, REGISTERED_BYTES_MIN) if configured is None else configured
