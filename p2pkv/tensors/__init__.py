"""Tensors in and out, in host and GPU memory."""
