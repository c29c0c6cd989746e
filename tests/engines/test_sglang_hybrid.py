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
from p2pkv.testing.waiting import wait_for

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


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("model")
    make = [sys.executable, "-c", MAKE_MODEL, str(folder)]
    subprocess.run(make, check=True, env=with_stand_ins(), cwd=Path(__file__).parent)
    return folder


@pytest.mark.parametrize("mode", ["cache", "buffer_only"])
def test_only_the_last_window_of_a_lost_conversation_is_saved_again(
    cluster: Cluster, model: Path, tmp_path: Path, mode: str
) -> None:
    arguments = with_p2pkv(cluster, namespace=mode) | {"hicache_host_memory_mode": mode}
    if mode == "buffer_only":
        arguments["hicache_ratio"] = 0.25
    with (
        closing(Engine(model, tmp_path / "log", **arguments)) as engine,
        cluster.client(timeout=60.0) as kv,
    ):
        right = engine.compute(PROMPT)
        of_pages, of_windows = re.findall(r"pool (?:kv|swa): keys begin with (\S+);", engine.log)
        kv.delete_range("kv:")
        for pages in range(2, 13, 2):
            engine.ask(PROMPT[: pages * PAGE + 3])
        wait_for(lambda: len(list(kv.scan_keys(of_pages))) == 12, "the turns are not saved")
        kv.delete_range("kv:")

        def is_saved_again() -> bool:
            return engine.ask(PROMPT).tokens == right and len(list(kv.scan_keys(of_pages))) == 12

        wait_for(is_saved_again, "the conversation is not saved again", 120.0)
        engine.flush()
        assert len(list(kv.scan_keys(of_windows))) <= 6
        assert engine.serve(PROMPT) == (right, WHOLE)


def test_another_engine_hits_only_with_both_the_prefix_and_its_window(
    cluster: Cluster, model: Path, tmp_path: Path
) -> None:
    with (
        closing(Engine(model, tmp_path / "plain")) as plain,
        closing(Engine(model, tmp_path / "writer", **with_p2pkv(cluster))) as writer,
        closing(Engine(model, tmp_path / "reader", **with_p2pkv(cluster))) as reader,
        cluster.client(timeout=60.0) as kv,
    ):
        right = plain.serve(PROMPT).tokens
        assert writer.serve(PROMPT) == (right, 0)
        assert reader.serve(PROMPT) == (right, WHOLE)
        assert "found 12 of 12 blocks" in reader.log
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
