"""A whole SGLang engine with a model that takes pictures."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import tiny_model
from clusters import Cluster
from sglang_engine import Engine, with_p2pkv
from sglang_pages import PAGE
from vllm_models import SIZES

from p2pkv.etcd_server import EtcdCluster

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

MARKS = ["<|vision_start|>", "<|image_pad|>", "<|vision_end|>", "<|video_pad|>"]
START, PICTURE, END, VIDEO = range(258, 262)
"""The tokens of these marks follow those of the bytes."""
LETTERS = random.Random(0).choices(range(34, 60), k=2 * PAGE)
PROMPT = [*LETTERS, START, PICTURE, END, *LETTERS[:3]]
SIDE = 224
WHOLE = len(LETTERS) + 64
"""So many tokens fill pages. A picture has 64."""


def make_model(folder: Path) -> None:
    """Writes a tiny Qwen2-VL with its processor."""
    import transformers

    tiny_model.make(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(MARKS, special_tokens=True)
    pictures, videos = transformers.Qwen2VLImageProcessor(), transformers.Qwen2VLVideoProcessor()
    transformers.Qwen2VLProcessor(pictures, tokenizer, videos).save_pretrained(folder)
    rope = {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [4, 6, 6]}
    config = transformers.Qwen2VLConfig(
        text_config=SIZES | {"rope_parameters": rope},
        vision_config={"depth": 1, "embed_dim": 64, "hidden_size": 128, "num_heads": 2},
        vision_start_token_id=START,
        image_token_id=PICTURE,
        vision_end_token_id=END,
        video_token_id=VIDEO,
    )
    config.vision_config.update({"initializer_range": 0.2, "in_chans": 3})
    transformers.Qwen2VLForConditionalGeneration(config).save_pretrained(folder)


def picture(seed: int, chosen_hash: str | None = None) -> dict[str, Any]:
    from PIL import Image

    image = Image.frombytes("RGB", (SIDE, SIDE), random.Random(seed).randbytes(3 * SIDE * SIDE))
    return {"image_data": [image], "mm_hashes": chosen_hash and [chosen_hash]}


@pytest.mark.usefixtures("importable")
def test_two_images_with_the_same_caller_hash_get_their_own_outputs(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    model = tmp_path / "model"
    make_model(model)
    with Cluster(1, etcd=etcd) as cluster:
        arguments = with_p2pkv(cluster) | {"skip_tokenizer_init": False}
        with closing(Engine(model, tmp_path / "log", **arguments)) as engine:
            first, second = (engine.compute(PROMPT, **picture(seed)) for seed in (1, 2))
            assert first != second

            # Neither the radix cache nor the encoder's cache is flushed between these two.
            assert engine.ask(PROMPT, **picture(1, "abc")).tokens == first
            assert engine.serve(PROMPT, **picture(2, "abc")).tokens == second

            assert engine.serve(PROMPT, **picture(2)) == (second, WHOLE)
            assert engine.serve(PROMPT, **picture(1, "def")) == (first, WHOLE)
            assert engine.serve(PROMPT, **picture(3, "abc")).loaded == len(LETTERS)
