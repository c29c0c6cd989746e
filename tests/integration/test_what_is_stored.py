"""What an operator sees of the stored keys and their pins, on real nodes with two copies."""

import json
import re
from dataclasses import dataclass

import msgspec
import pytest
from clusters import Cluster
from keyside import NEW, key_file
from typer.testing import CliRunner

from p2pkv.adapters.fingerprint.announcing import RECORDS
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.cli import app
from p2pkv.store.objects import extent_bytes

KIB, MIB = 1 << 10, 1 << 20
MODEL = Fingerprint(model="org/model\x1b[2J", dtype="uint8", block_tokens=16, layout="test")
BLOCKS = BlockKeys(MODEL)
EACH = extent_bytes(KIB)


@dataclass
class Operator:
    cluster: Cluster
    key: str

    def run(self, *arguments, code=0):
        seeds = ",".join(record.control[0] for record in self.cluster.view().nodes.values())
        options = f"--cluster={self.cluster.name}", f"--seeds={seeds}", f"--key-file={self.key}"
        result = CliRunner().invoke(app, [*arguments, *options])
        assert result.exit_code == code, result.output
        return result.output

    def du(self, *arguments):
        report = json.loads(self.run("du", "--json", *arguments))
        return {row["prefix"]: row for row in report["prefixes"]} | report

    def as_tenant(self):
        return Operator(self.cluster, str(self.cluster.tenant_key("team")))


@pytest.fixture(scope="module")
def operator(etcd, tmp_path_factory):
    key = key_file(tmp_path_factory.mktemp("stored") / "key", NEW)
    config = {"bucket_count": 4, "replication_factor": 2, "memory_limit_bytes": 8 * MIB}
    with Cluster(2, etcd=etcd, key_file=key, **config) as cluster, cluster.client() as kv:
        cluster.wait_copied()
        cluster.key_file = key
        cluster.add_tenant("team", memory_min=0.25, memory_max=0.5)
        kv.batch_put({f"jobs/1/{i}": bytes(KIB) for i in range(3)}, hard_pin=True)
        kv.batch_put({f"jobs/2/{i}": bytes(KIB) for i in range(5)})
        kv.batch_put(dict.fromkeys(BLOCKS.of([b"%d" % i for i in range(20)]), bytes(KIB)))
        kv.put(RECORDS + MODEL.digest(), msgspec.json.encode(MODEL))
        kv.put("plain", b"x")
        made = Operator(cluster, str(key))
        made.as_tenant().run("put", "jobs/theirs/1", "x", "--hard-pin")
        cluster.wait(lambda: made.du()["jobs/"]["memory_bytes"] == 16 * EACH, "all is applied")
        yield made


def test_du_counts_keys_once_and_the_bytes_of_all_copies(operator):
    report = operator.du()
    assert [row["prefix"] for row in report["prefixes"]] == [BLOCKS.prefix, "jobs/", RECORDS]
    assert (report["jobs/"]["keys"], report["jobs/"]["pinned_bytes"]) == (8, 6 * EACH)
    assert (report["other"]["keys"], report["total"]["keys"]) == (1, 30)
    assert (report["exact"], report["missing"]) == (True, {})


def test_du_drills_down_by_prefix_node_and_pins(operator):
    assert [row["keys"] for row in operator.du("jobs/")["prefixes"]] == [5, 3]
    pinned = operator.du("jobs/", "--pinned", "--node=n0")
    assert [(r["prefix"], r["pinned_bytes"]) for r in pinned["prefixes"]] == [("jobs/1/", 3 * EACH)]
    assert operator.du("--limit=1")["other"]["keys"] == 10
    assert "'n9'" in operator.run("du", "--node=n9", code=2)


def test_du_names_blocks_by_their_model_and_prints_that_as_text(operator):
    assert operator.du()[BLOCKS.prefix]["model"] == MODEL.model
    text = operator.run("du", "--limit=1")
    assert "org/model\\x1b[2J" in text
    assert "(other keys, with 2 more prefixes)" in text


def test_du_shows_a_tenant_only_its_own_keys(operator):
    report = operator.as_tenant().du()
    assert ([row["prefix"] for row in report["prefixes"]], report["total"]["keys"]) == (
        ["jobs/"],
        1,
    )
    assert "jobs/theirs/" in operator.as_tenant().du("jobs/")


def test_scan_shows_pins_and_ttls(operator):
    with operator.cluster.client() as kv:
        kv.put("s/hard", b"x", hard_pin=True)
        kv.put("s/both", b"x", soft_pin=True, ttl=7000)
        kv.put("s/none", b"x")
        kv.pin(["s/both"], ttl=600)
        lines = operator.run("scan", "--prefix=s/", "--long", "--json", "--values").splitlines()
        text = operator.run("scan", "--prefix=s/hard", "-l")
        kv.delete_range("s/")
    rows = {row["key"]: (row["pins"], row["ttl_s"]) for row in map(json.loads, lines)}
    assert rows == {
        "s/hard": (["hard"], None),
        "s/both": (["timed", "soft"], pytest.approx(6500, abs=500)),
        "s/none": ([], None),
    }
    assert text == "s/hard\t1\thard\t-\n"
    assert operator.as_tenant().run("scan", "-l") == "jobs/theirs/1\t1\thard\t-\n"


def test_a_rejected_pin_names_the_node_the_share_its_use_and_the_cure(operator):
    large, use = "x" * (3 * MIB // 2), extent_bytes(1)
    text = operator.as_tenant().run("put", "large", large, "--hard-pin", code=1)
    assert re.search(f"on node n[01]: this .* is 524,288 bytes, .* 1,048,576 .* take {use} ", text)
    assert "--memory-min" in text
    text = operator.run("put", "large", large, "--hard-pin", code=1)
    assert re.search(f"guaranteed is 1,572,864 bytes .* take {3 * EACH:,} .* du --pinned", text)


def test_status_shows_pinned_bytes_against_the_quota(operator):
    def warns():
        operator.run("put", "large", "x" * 2 * MIB, "--hard-pin", code=1)
        return "is rejecting pins, with 3.3 KiB of 2.0 MiB pinned" in operator.run("status")

    operator.cluster.wait(warns, "a warning about the quota")
    text = operator.run("status")
    assert len(re.findall(r"(?m)serving .* 3.3 KiB of 2.0 MiB\W*$", text)) == 2
    assert "lack of free memory" not in text
    node = json.loads(operator.run("status", "--json"))["nodes"][0]
    assert node["hard_pinned_bytes"] == 3 * EACH + extent_bytes(1)
    assert node["hard_pin_quota_bytes"] == 2 * MIB
