"""Real nodes, as Prometheus, Chromium and the commands see them."""

import fnmatch
import json
import os
import pty
import re
import signal
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import quote

import psutil
import pytest
from clusters import SOON_FENCE, Cluster
from onduty import Browser, get, program, urls
from prometheus_client.parser import text_string_to_metric_families
from typer.testing import CliRunner

from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.cache import Cache, CacheConfig
from p2pkv.adapters.keys import BlockKeys, Fingerprint
from p2pkv.cli import app
from p2pkv.protocol.vllm_usage import REPORT_NAMES_MAX, SERIES, to_report
from p2pkv.protocol.wire import USAGE, EngineInfo, Usage
from p2pkv.server.monitoring import catalog, prometheus

pytestmark = pytest.mark.slow
MANUAL = (Path(__file__).parents[2] / "docs/monitoring.md").read_text()
ODD_NAME = '<img src=x> "[/bold]\\'
A_NAN = to_report({"nonfinite_blocks": 1}, ODD_NAME)


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


@pytest.fixture(scope="module")
def cluster(etcd):
    # While a lease has lapsed, requests are refused and repeated, and count twice.
    with Cluster(2, etcd=etcd, replication_factor=2, bucket_count=8, lease_s=60) as made:
        url = urls(made)["n0"]
        made.wait(
            lambda: not json.loads(get(url, "/status")[1])["buckets"]["short_of_copies"], "copies"
        )
        yield made


def where(cluster):
    return [f"--cluster={cluster.name}", f"--etcd-endpoints={cluster.etcd.endpoints[0]}"]


def run(cluster, *arguments):
    return CliRunner().invoke(app, [*arguments, *where(cluster)], catch_exceptions=False)


def scrape(cluster):
    """A function that sums the samples of a name and labels over all nodes."""
    time.sleep(0.11)  # so long an answer is reused
    texts = [get(url, "/metrics")[1] for url in urls(cluster).values()]
    samples = [s for text in texts for f in text_string_to_metric_families(text) for s in f.samples]
    return lambda name, **labels: sum(
        s.value for s in samples if s.name == f"p2pkv_{name}" and labels.items() <= s.labels.items()
    )


@pytest.mark.parametrize(
    ("path", "transport", "read"),
    [("tcp", "tcp", "get"), ("zmq", "zmq", "get"), ("auto", "shm", "read")],
)
def test_keys_and_bytes_are_counted_once_under_their_transport(cluster, path, transport, read):
    values = {f"{path}{i}": bytes(1000) for i in range(20)}
    with cluster.client(path=path, read="primary") as kv:

        def takes_its_way():
            kv.batch_put(values)
            ways = {kv._driver.path_to(place.member) for place in kv.locate(list(values))}
            in_index = all(kv._ops.places([key.encode() for key in values]))
            return ways == {transport} and in_index == (transport == "shm")

        for _ in range(3):
            cluster.wait(takes_its_way, "the connections stand, and the index is open")
        before = scrape(cluster)
        kv.batch_put(values)
        kv.batch_get([*values, "absent"])
        after = scrape(cluster)

    def rise(name, **labels):
        return after(name, **labels) - before(name, **labels)

    assert rise("request_keys_total", transport=transport) == rise("request_keys_total") == 41
    assert rise("request_bytes_total", operation="put") == 20_000
    assert rise("request_bytes_total", operation=read) == 20_000
    assert (rise("hits_total"), rise("misses_total")) == (20, 1)
    assert rise("request_duration_seconds_count", operation="put") == 2
    assert rise("request_duration_seconds_sum", operation="put") > 0
    assert rise("objects_removed_age_seconds_bucket", reason="overwritten", le="256.0") >= 20


def test_a_value_that_a_node_locates_in_shared_memory_is_counted_once(cluster):
    with cluster.client(read="primary") as kv:
        kv._ops.router.published.close()
        kv.put("located", b"")
        (place,) = kv.locate(["located"])
        cluster.wait(
            lambda: kv.put("located", bytes(1 << 20)) and kv._driver.path_to(place.member) == "shm",
            "the connection stands",
        )
        before = scrape(cluster)
        assert len(kv.get("located")) == 1 << 20
        after = scrape(cluster)
    for labels in {}, {"operation": "get", "transport": "shm"}:
        rise = after("request_bytes_total", **labels) - before("request_bytes_total", **labels)
        assert rise == 1 << 20


def test_every_stat_is_exported_to_prometheus_without_duplicate_series(cluster):
    with cluster.client() as kv:
        stats = next(iter(kv.stats().values()))
    time.sleep(0.11)
    families = text_string_to_metric_families(get(stats.labels["http"], "/metrics")[1])
    series = [(s.name, *s.labels.values()) for family in families for s in family.samples]
    assert len(series) == len(set(series))
    assert ("process_resident_memory_bytes",) in series
    for name, labels in map(prometheus._metric_of, stats.figures):
        assert (f"p2pkv_{name}", *labels.values()) in series


def test_a_node_exports_exactly_the_metrics_of_the_catalog_with_their_help(etcd, tmp_path):
    disk = {"disk_path": [str(tmp_path / "disk")], "disk_limit": "256MiB"}
    with Cluster(1, etcd=etcd, bucket_count=8, **disk) as alone, alone.client() as kv:
        kv.put("key", b"value")
        assert kv.report_usage(Usage("f", "model", {"found_keys": 1} | A_NAN))
        time.sleep(0.11)
        text = get(urls(alone)["n0"], "/metrics")[1]
    exported = {
        family.name: (family.type, family.documentation, set(family.samples[0].labels) - {"le"})
        for family in text_string_to_metric_families(text)
        if not family.name.startswith("process_")
    }
    assert exported == {
        catalog.PREFIX + name.removesuffix("_total"): (metric.type, metric.help, set(metric.labels))
        for name, metric in catalog.METRICS.items()
        if metric not in catalog.TOPICS["Tenants"]
    }


def test_an_engines_tokens_count_once_however_many_ranks_it_has(cluster, monkeypatch):
    monkeypatch.setattr("p2pkv.adapters.cache.usage.TIMEOUT_S", 60)  # A late report may be lost.
    engine = Fingerprint(model=ODD_NAME, dtype="f16", block_tokens=16, layout="x")
    chain = [bytes([i]) for i in range(5)]
    ranks = [BlockKeys(engine, rank).of(chain) for rank in (0, 1)]
    keys = [key for block in zip(*ranks, strict=True) for key in block]
    patient = CacheConfig(lookup_timeout_s=20, transfer_timeout_s=20, jobs_bytes_max=1)
    with Cache(cluster.client(), patient, owned=True) as cache:
        cache.announce(engine)
        cache.store(keys[:6], [b"v"] * 6)
        for _ in range(2):
            cache.match(keys, request="the same")
        cache.get(keys[:2])
        cache.store(keys[6:], [b"v"] * 4, min_replicas=3)
        cluster.wait(lambda: scrape(cluster)("engine_keys_total", outcome="dropped"), "a report")
    total = scrape(cluster)
    for outcome, blocks in {"saved": 3, "found": 3, "missed": 2, "loaded": 1, "dropped": 2}.items():
        labels = {"fingerprint": engine.digest(), "model": ODD_NAME, "outcome": outcome}
        assert total("engine_tokens_total", **labels) == 16 * blocks
        assert total("engine_keys_total", **labels) == 2 * blocks
    shown = run(cluster, "top").stdout
    assert ODD_NAME in shown
    assert "hits     60.0% of engines' lookups" in shown


def test_compute_time_saved_by_loads_appears_in_metrics_and_status(etcd):
    counts = {"loaded_tokens": 1920, "avoided_microseconds": 4_500_000}
    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv:
        kv.exists("k")  # A client reports only once it knows the ring.
        assert kv.report_usage(Usage("f", "m", counts | {"overhead_microseconds": 500_000}))
        total = scrape(cluster)
        assert total("engine_avoided_seconds_total", fingerprint="f") == 4.5
        assert total("engine_overhead_seconds_total", fingerprint="f") == 0.5
        words = "1,920 prompt tokens were loaded instead of computed, which saved about 4.5 s"
        assert words in run(cluster, "status").stdout


def test_vllms_counters_are_split_over_reports_and_stay_out_of_the_status(etcd, monkeypatch):
    monkeypatch.setattr("p2pkv.adapters.cache.usage.TIMEOUT_S", 60)  # A late report may be lost.
    assert len(SERIES) + len(USAGE) > REPORT_NAMES_MAX
    tally = Tally()
    tally.add(**{name.removeprefix("vllm_"): 3 for name in SERIES})
    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv, Cache(kv) as cache:
        kv.exists("k")  # A client reports only once it knows the ring.
        assert kv.report_usage(Usage("f", "other", A_NAN))
        cache.usage.model = "m"
        cache.usage.add_source(tally.take_usage)
        cache.usage.add_counts(dict.fromkeys(USAGE, 1))
        assert cache.usage.close(60)
        total = scrape(cluster)
        assert {total(s.metric, model="m", **s.labels) for s in SERIES.values()} == {3}
        assert total("vllm_nonfinite_age_seconds", model="m")
        (engine,) = json.loads(run(cluster, "status", "--json").stdout)["engines"]
        assert engine["counts"] == dict.fromkeys(USAGE, 1)


def test_the_local_share_is_in_the_metrics_the_status_and_top(etcd):
    with Cluster(1, etcd=etcd) as cluster, cluster.client() as kv:
        kv.exists("k")  # A client reports only once it knows the ring.
        assert kv.report_usage(Usage("older", "m", {"loaded_keys": 5}))
        assert "own host" not in run(cluster, "status").stdout
        assert kv.report_usage(Usage("f", "m", {"loaded_bytes": 800, "local_bytes": 600}))
        total = scrape(cluster)
        assert total("engine_loaded_bytes_total", fingerprint="f") == 800
        assert total("engine_local_bytes_total", fingerprint="f") == 600
        assert json.loads(run(cluster, "status", "--json").stdout)["local_share"] == 0.75
        for command in ("status", "top"):
            assert "75.0% of the bytes that engines loaded" in run(cluster, command).stdout


def test_prometheus_discovers_all_nodes_and_scrapes_all_documented_metrics(cluster, tmp_path):
    url = urls(cluster)["n0"]
    with cluster.client() as kv:
        kv.put("k", b"v")
        assert kv.report_usage(Usage("f", ODD_NAME, {"found_keys": 1} | A_NAN))
    check = [program("promtool"), "check", "metrics"]
    subprocess.run(check, input=get(url, "/metrics")[1], text=True, check=True)
    sample = re.search(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)[1]
    sample = sample.replace("http://10.0.0.7:7405", url) + "global: {scrape_interval: 1s}"
    (tmp_path / "prometheus.yml").write_text(sample)

    def ports():
        sockets = psutil.Process(server.pid).net_connections()
        return [one.laddr.port for one in sockets if one.status == "LISTEN"]

    def query(text, label):
        with suppress(OSError, ValueError):
            answer = json.loads(get(address, f"/api/v1/query?query={quote(text)}")[1])
            return {row["metric"][label] for row in answer["data"]["result"]}

    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    command = [program("prometheus"), *options, "--web.listen-address=127.0.0.1:0"]
    with subprocess.Popen(command, cwd=tmp_path) as server:
        try:
            address = f"127.0.0.1:{cluster.wait(ports, 'Prometheus listens')[0]}"
            cluster.wait(lambda: query("p2pkv_ready == 1", "instance") == {"n0", "n1"}, "scrapes")
            names = {name.removesuffix("_sum") for name in query('{job="p2pkv"}', "__name__")}
            timed = "histogram_quantile(0.5, p2pkv_request_duration_seconds_bucket) > 0"
            assert "put" in query(timed, "operation")
        finally:
            server.kill()
    advised = re.findall(r"`(p2pkv_\S+)`", MANUAL.partition("## Metrics")[2].partition("##")[0])
    assert advised
    assert all(fnmatch.filter(names, pattern) for pattern in advised)


def test_trace_shows_a_keys_replicas_transport_and_history(cluster):
    def trace():
        result = run(cluster, "trace", "traced")
        return result.exit_code, result.stdout

    assert "no record of this key" in trace()[1]
    with cluster.client() as kv:
        kv.put("traced", b"12345", ttl=3600, soft_pin=True)
        (place,) = kv.locate(["traced"])
        cluster.wait(lambda: trace()[1].count("5 B, soft_pin, written") == 2, "both copies")
        code, text = trace()
        assert code == 0
        assert "last read" not in text
        for words in (f"primary     {place.member}", "transport   shm", "expires in 60 min"):
            assert words in text
        kv.get("traced")
        assert "last read" in trace()[1]
        kv.pin(["traced"], ttl=1800)
        assert "pinned for another" in trace()[1]
        kv.unpin(["traced"])
        cluster.wait(lambda: "pinned for" not in trace()[1], "both copies are unpinned")
        kv.delete("traced")
    result = run(cluster, "trace", "traced", "--json")
    way = json.loads(result.stdout)
    assert (result.exit_code, way["bucket"], way["nodes"][0]["reason"]) == (
        3,
        place.bucket,
        "deleted",
    )
    assert "copy_added" in [event["event"] for event in way["events"]]


def test_advise_predicts_the_hit_rate_with_twice_the_memory(etcd):
    """An engine goes twice through blocks that, with their copies, are 1.5 times the memory."""
    fields = {"replication_factor": 2, "bucket_count": 8, "memory_limit_bytes": 8 << 20}
    with Cluster(2, etcd=etcd, **fields) as cluster, cluster.client() as kv:
        url = urls(cluster)["n0"]
        cluster.wait(
            lambda: not json.loads(get(url, "/status")[1])["buckets"]["short_of_copies"], "copies"
        )
        assert "too little traffic" in run(cluster, "advise").stdout
        for prompt in [*range(48)] * 2:
            kv.batch_put({f"{prompt}/{i}": bytes(8128) for i in range(32)}, write_once=True)
        advice = run(cluster, "advise").stdout
        assert "twice the memory (32.0 MiB) 50% instead of 0%" in advice
        assert "DWPD" in advice
        assert all(kv.batch_get([f"47/{i}" for i in range(32)] * 96))
        curve = json.loads(run(cluster, "advise", "--json").stdout)["curve"]
    rates = {point["factor"]: point["hit_rate"] for point in curve}
    assert [rates[1], rates[2]] == pytest.approx([0.5, 0.75], abs=0.01)


def test_top_draws_until_q_is_pressed(cluster):
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "p2pkv.cli", "top", "--interval=0.1", *where(cluster)]
    environ = os.environ | {"TERM": "xterm"}
    top = subprocess.Popen(command, stdin=theirs, stdout=theirs, env=environ)
    os.close(theirs)
    with top, open(ours, "r+b", buffering=0) as terminal:
        shown = b""
        while shown.count(b"n1@1") < 3:
            shown += terminal.read(4096)
        terminal.write(b"q")
        with suppress(OSError):
            terminal.read()
    assert top.returncode == 0


def test_a_node_that_drains_is_live_and_not_ready(cluster):
    url = urls(cluster)["n1"]
    with cluster.client() as kv:
        kv.drain("n1")
        cluster.wait(lambda: get(url, "/ready") == (503, "draining\n"), "not ready")
        assert get(url, "/live") == (200, "live\n")
        kv.drain("n1", draining=False)
    cluster.wait(lambda: get(url, "/ready") == (200, "ready\n"), "ready")
    assert get(url, "/nothing")[0] == 404


@pytest.mark.timed
def test_status_trace_and_doctor_work_without_etcd():
    with Cluster(2, bucket_count=8, **SOON_FENCE) as cluster, cluster.client() as kv:
        kv.put("k", b"v")
        seed = [f"--cluster={cluster.name}", f"--seeds={cluster.endpoint('n1')}"]
        assert run(cluster, "status").exit_code == 0
        cluster.etcd.members[0].kill()

        def status():
            return json.loads(CliRunner().invoke(app, ["status", "--json", *seed]).stdout)

        cluster.wait(lambda: "no node has reached etcd" in str(status()["advice"][:1]), "a finding")
        said = status()
        assert [node["state"] for node in said["nodes"]] == ["without etcd"] * 2
        assert said["buckets"]["total"] == 8
        assert run(cluster, "trace", "k").exit_code == 0
        doctor = json.loads(run(cluster, "doctor", "--json", "--memory=1m").stdout)
        states = {check["check"]: check["state"] for check in doctor["checks"]}
        assert [states[name] for name in ("node n0@1", "ring", "etcd")] == ["ok", "ok", "note"]
        assert doctor["paths"]
        line = (
            "n0 has lost contact with etcd; check etcd and the network [event=etcd_lost node=n0@1]"
        )
        cluster.wait(lambda: cluster["n0"].said(line), "the event is logged")


def test_the_status_page_shows_a_node_failure_and_the_recovery(etcd, tmp_path):
    fields = {"replication_factor": 2, "rebuild_delay_s": 1, "bucket_count": 16}
    with closing(Browser(tmp_path)) as tab, Cluster(3, etcd=etcd, **fields) as cluster:

        def shows(selector, pattern):
            cluster.wait(lambda: re.search(pattern, tab.text(selector)), f"{selector}: {pattern}")

        with cluster.client() as kv:
            kv.put("k", b"v")
            loads = {"loaded_tokens": 250_000, "avoided_microseconds": 7_000_000}
            loads["overhead_microseconds"] = 1_000_000
            loads |= {"loaded_bytes": 800, "local_bytes": 600}
            for name in "abcdefghij":  # Each fingerprint has its own node, so n2 counts some.
                kv.report_usage(Usage(name, ODD_NAME, loads))
            tokens = {"prompt:own": 5, "prompt:remote": 3, "prompt:computed": 2}
            engine = EngineInfo("e", "gpu-7", 1, "vLLM 1", "1", "shm", True, "exclusive")
            kv.report_usage(Usage("a", ODD_NAME, tokens | {"computed:evicted": 2}, engine))
        pages = urls(cluster)
        tab.call("Page.navigate", url=pages["n0"])
        shows("#buckets", r"(?s)16 with 2 copies.*nothing to move")
        shows("#headline", "All is well")
        shows("#tiles", "2.5M")
        shows("#tiles", r"Local loads\s+75")
        shows("#engines", r"75(\.0)?%")
        shows("#engines", "2,500,000 prompt tokens were loaded .* saved about 70 s")
        shows("#engines", r"(?s)gpu-7.*SHM.*direct.*exclusive.*50% / 30% / 20%.*running")
        shows("#tiles", r"Hit rate\s+80\.0%")
        shows("#prompts", r"(?s)50\.0%.*another host 30\.0%.*evicted 20\.0%.*more memory")
        shows("#nodes", r"\d% busy")
        shows("#sizing", "too little traffic")
        with cluster.client() as kv:
            kv.batch_put({f"k{i}": b"v" for i in range(1200)})
        shows("#sizing", r"(?s)0% of the tokens were found.*, now")
        assert ODD_NAME in tab.text("#engines")

        colour = "getComputedStyle(document.body).backgroundColor"
        light = tab.value(colour)
        tab.be(340, "dark")
        assert tab.value(colour) != light
        assert tab.value("document.documentElement.scrollWidth") <= 340
        for _ in range(4):
            tab.press("Tab", 9)

        cluster["n2"].kill()
        cluster["n2"].expire()
        shows("#headline", "n2 (died|is not responding)")
        shows("#events", r"n2 died; its \d+ buckets were served again after [\d.]+ s")
        shows("#events", "healed")
        shows("#health", r"(?s)^n2 died.*p2pkv forget n2")
        assert "2.5M" in tab.text("#tiles")
        assert tab.value("document.activeElement.innerText") == "n0@1"
        logs = "".join(node.log(1 << 20) for node in cluster)
        assert re.search(r"\[event=bucket_failed_over node=n[01]@1 bucket=\d+ epoch=\d+\]", logs)

        cluster["n0"].kill()
        shows("#headline", "serves this page is not responding")
        assert tab.value("document.querySelector('#remedy a').origin") == pages["n1"]
        assert tab.errors == []


def test_json_log_lines_are_valid_json_with_node_and_cluster_fields(etcd):
    command = [sys.executable, "-m", "p2pkv.cli", "node", "--log-format=json", "--node-id=a"]
    command += ["--cluster=json-log", f"--etcd-endpoints={etcd.endpoints[0]}"]
    command += ["--bucket-count=1", "--memory-limit-bytes=1m"]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as node:
        try:
            line = next(line for line in map(json.loads, node.stderr) if "event" in line)
        finally:
            node.send_signal(signal.SIGINT)
    assert {"message": "a joined", "node": "a@1", "cluster": "json-log"}.items() <= line.items()


@pytest.mark.parametrize(
    ("option", "why"),
    [("--bucket-count=3", "a power of two"), ("--key-file=/nowhere/key", "no such file")],
)
def test_a_log_in_json_says_in_json_why_the_node_ended(option, why):
    command = [sys.executable, "-m", "p2pkv.cli", "node", "--log-format=json", option]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("P2PKV_")}
    environ["P2PKV_MISSPELT"] = "1"
    done = subprocess.run(command, env=environ, capture_output=True, check=False)
    first, *_, last = map(json.loads, done.stderr.splitlines())
    assert "P2PKV_MISSPELT" in first["message"]
    assert (done.returncode, last["level"], why in last["message"]) == (2, "error", True)


def test_control_characters_in_user_supplied_names_are_escaped_in_command_output(etcd):
    odd, escaped = "two\nlines\t\x1b[31m\x9b", r"two\nlines\t\x1b[31m\x9b"
    with Cluster(1, etcd=etcd, bucket_count=8) as cluster, cluster.client() as kv:
        assert cluster["n0"].terminate() == 0
        cluster["n0"].start(host=odd)
        cluster.wait_settled()
        kv.put(odd, b"v")
        kv.report_usage(Usage("f", odd, {"found_keys": 1}))
        assert run(cluster, "scan").stdout == f"{escaped}\t1\n"
        for command in ("status",), ("top",), ("exists", odd), ("delete", odd):
            assert escaped in run(cluster, *command).stdout
