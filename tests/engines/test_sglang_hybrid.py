"""Whole SGLang engines with a model that mixes sliding windows and full attention.

The model is a Mellum: SGLang gives its windows a pool of their own, and needs no kernel for it.
"Right" is the answer of an engine without a hierarchical cache.
"""

from __future__ import annotations

import random
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster
from sglang_engine import Engine, with_p2pkv
from sglang_pages import PAGE, with_stand_ins

from p2pkv.etcd_server import EtcdCluster

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default"), pytest.mark.timeout(900)]

WHOLE = 12 * PAGE
"""So many tokens of the prompt fill pages. They are three windows."""
PROMPT = random.Random(0).choices(range(2, 512), k=WHOLE + 3)
MAKE_MODEL = """
import sys
from vllm_models import SLIDING, tiny
tiny(sys.argv[1], "Mellum", **SLIDING, head_dim=32, mlp_layer_types=["dense", "dense"])
"""


@pytest.fixture(scope="module")
def cluster(etcd: EtcdCluster) -> Iterator[Cluster]:
    with Cluster(1, etcd=etcd) as cluster:
        yield cluster


def test_another_engine_goes_on_from_the_prefix_and_its_window(
    cluster: Cluster, tmp_path: Path
) -> None:
    model, here = tmp_path / "model", Path(__file__).parent
    make = [sys.executable, "-c", MAKE_MODEL, str(model)]
    subprocess.run(make, check=True, env=with_stand_ins(), cwd=here)
    with (
        closing(Engine(model, tmp_path / "plain")) as plain,
        closing(Engine(model, tmp_path / "writer", **with_p2pkv(cluster))) as writer,
        closing(Engine(model, tmp_path / "reader", **with_p2pkv(cluster))) as reader,
        cluster.client(timeout=60.0) as kv,
    ):
        right = plain.serve(PROMPT).tokens
        assert writer.serve(PROMPT) == (right, 0)
        assert reader.serve(PROMPT) == (right, WHOLE)
        next_turn = PROMPT + right + PROMPT[: 2 * PAGE]
        assert reader.serve(next_turn) == (plain.serve(next_turn).tokens, WHOLE)

        (of_windows,) = re.findall(r"pool swa: keys begin with (\S+);", reader.log)
        windows = dict(kv.scan_keys(of_windows))
        kv.delete_range(of_windows)
        kv.batch_put({key: bytes(size) for key, size in windows.items()})
        spoilt = reader.serve(PROMPT)
        assert spoilt.loaded == WHOLE
        assert spoilt.tokens != right

        kv.delete_range(of_windows)
        assert reader.serve(PROMPT) == (right, 0)
