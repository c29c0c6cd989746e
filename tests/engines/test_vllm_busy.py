"""A busy real engine with the shipped options, through preemptions, aborts and a paused node."""

import pytest
import vllm_models
from clusters import Cluster
from vllm_busy import check_busy_engine
from vllm_forks import TWO_STAGES

MODELS = {
    "full_attention": ("Llama", {}, {}),
    "windows": ("Ministral", {"head_dim": 32} | vllm_models.SLIDING, {}),
    "two_stages": ("Llama", {}, TWO_STAGES),
}


@pytest.mark.timeout(2400)
@pytest.mark.parametrize(("kind", "fields", "arguments"), MODELS.values(), ids=MODELS)
def test_a_busy_engine_matches_a_plain_engines_output_and_leaks_nothing(
    etcd, tmp_path, kind, fields, arguments
):
    with Cluster(1, etcd=etcd) as cluster:
        check_busy_engine(vllm_models.tiny(tmp_path, kind, **fields), cluster, **arguments)
