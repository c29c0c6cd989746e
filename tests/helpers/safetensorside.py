"""Writes checkpoints without torch."""

import json
import struct


def write_safetensors(file, tensors, metadata=None):
    """``tensors``: bytes by name, each stored as a vector of uint8."""
    header, at = {"__metadata__": metadata or {}}, 0
    for name, data in tensors.items():
        header[name] = {"dtype": "U8", "shape": [len(data)], "data_offsets": [at, at + len(data)]}
        at += len(data)
    text = json.dumps(header).encode()
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(struct.pack("<Q", len(text)) + text + b"".join(tensors.values()))
    return file.parent
