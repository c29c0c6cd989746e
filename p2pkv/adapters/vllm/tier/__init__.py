"""The store as a tier below vLLM's own offload to host memory."""
