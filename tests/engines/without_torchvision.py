"""Importing this lets vLLM import multimodal models where torchvision is not installed."""

import sys
from importlib.util import find_spec
from unittest import mock

if find_spec("torchvision") is None:  # LLaVA imports these, and uses them for Pixtral only
    for name in ("image_processing_pixtral", "processing_pixtral"):
        sys.modules[f"transformers.models.pixtral.{name}"] = mock.MagicMock()
    # Qwen3.5 imports these, and uses neither for text.
    for name in ("qwen2_vl.image_processing_qwen2_vl", "qwen3_vl.video_processing_qwen3_vl"):
        sys.modules[f"transformers.models.{name}"] = mock.MagicMock()
