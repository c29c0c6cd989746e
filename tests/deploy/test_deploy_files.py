"""The files of deploy/ pass their own tools, and agree with p2pkv and with each other."""

import json
import os
import re
import subprocess
import sys

import pytest
import yaml
from deployed import (
    ALERTS,
    CLIENT,
    DASHBOARD,
    DEPLOY,
    FREE_MEMORY,
    MANIFESTS,
    SERVICES,
    documents,
    environment,
    node_pod,
    spec_of,
    text,
    variables,
)
from onduty import program

from p2pkv import __version__
from p2pkv.cluster.metadata import joining
from p2pkv.cluster.metadata.records import View
from p2pkv.commands.hosts import settings
from p2pkv.config import FLEET_BUCKETS, ClientConfig, NodeConfig, load, parse_size
from p2pkv.config.config_sources import fields, origins
from p2pkv.host import local_state
from p2pkv.transport import cluster_key

KNOWN = {f"P2PKV_{name.replace('.', '__').upper()}" for name in fields(NodeConfig)}
ENGINE = yaml.safe_load(text("kubernetes/engine.yaml"))
OTHER_CHOICES = {
    "image": {"tag": "next", "pullPolicy": "Always", "pullSecrets": [{"name": "pull"}]},
    "etcd": {"endpoints": ["https://a:1", "https://b:1"], "tlsSecret": "tls", "userSecret": "user"},
    "memoryGiB": 1024,
    "disk": {"paths": ["/mnt/a", "/mnt/b"], "limitGiB": 4000, "statePath": "/var/kv"},
    "resources": {"requests": {"rdma/hca": 1}, "limits": {"rdma/hca": 1}},
    "lockMemory": True,
    "sharedMemory": "pod",
    "user": 1000680000,
    "hostNetwork": True,
    "ports": {"data": 8401},
    "config": {"move_bytes_per_s": 1 << 30, "published_index": False, "etcd.session_ttl_s": 8},
    "priorityClassName": "high",
    "podAnnotations": {"a": "b"},
    "zone": {"fromPodLabel": "rack"},
    "monitoring": {"podMonitor": True, "alerts": True, "dashboard": True, "labels": {"c": "d"}},
}


def run(*command, **options):
    """Returns its standard output. What it warns of on standard error differs between machines."""
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout
    return done.stdout


def chart(values, *options):
    command = [program("helm"), "template", "other", DEPLOY / "helm/p2pkv", "--values=-"]
    return documents(run(*command, *options, input=json.dumps(values), env={}))


def node_config(environ, kill_after_s, shares_memory=True, **flags):
    """Checks what holds wherever a node is deployed."""
    assert environ.keys() - {"XDG_STATE_HOME"} <= KNOWN
    config = load(NodeConfig, flags, environ=environ)
    assert config.needs_key
    assert config.prefault == shares_memory
    assert (config.replication_factor, config.on_stop) == (1, "keep")
    for copies in (1, 2):  # The cluster may exist already.
        assert not [w for w in joining.warnings(config, View(copies=copies)) if "no effect" in w]
    full_drain_s = (config.memory_limit_bytes + config.disk_limit) / config.move_bytes_per_s
    assert 2 * full_drain_s <= config.drain_timeout_s <= kill_after_s - 30
    return config


def shared_bytes(config):
    return config.memory_limit_bytes + config.metadata_bytes


@pytest.fixture(scope="module")
def other():
    return chart(OTHER_CHOICES)


@pytest.fixture(params=["plain", "other"])
def manifests(request):
    plain = [*MANIFESTS, CLIENT, ENGINE]
    return plain if request.param == "plain" else request.getfixturevalue("other")


@pytest.mark.processes
def test_the_plain_manifests_are_those_of_the_chart():
    path = f"{os.path.dirname(program('helm'))}:{os.defpath}"
    assert run(DEPLOY / "kubernetes/render", env={"PATH": path}) == text("kubernetes/p2pkv.yaml")


@pytest.mark.processes
def test_manifests_fit_the_schema(manifests):
    validate = pytest.importorskip("kubernetes_validate").validate
    for manifest in manifests:
        if not manifest["apiVersion"].startswith("monitoring.coreos.com"):
            validate(manifest, "1.30", strict=True)


@pytest.mark.processes
def test_a_pods_probes_limits_ports_and_mounts_match_its_node_config(manifests):
    pod = node_pod(manifests)
    (container,) = pod["containers"]
    environ, shares_memory = environment(pod, manifests), "hostPath" in pod["volumes"][0]
    config = node_config(environ, pod["terminationGracePeriodSeconds"], shares_memory)
    probe = container["startupProbe"]
    taking_s = 2 * (config.memory_limit_bytes >> 30)
    assert probe["periodSeconds"] * probe["failureThreshold"] > taking_s + 240
    assert pod["enableServiceLinks"] is False
    assert parse_size(container["resources"]["limits"]["memory"]) > shared_bytes(config)
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert ports.pop("http") == config.http[1]
    assert ports == {name: getattr(config, f"{name}_port") for name in ports}
    files = filter(None, [config.key_file, config.etcd.ca_file, config.etcd.key_file])
    assert set(map(os.path.dirname, files)) < {m["mountPath"] for m in container["volumeMounts"]}
    labels = spec_of("DaemonSet", manifests)["template"]["metadata"]["labels"]
    assert spec_of("PodDisruptionBudget", manifests)["selector"]["matchLabels"] == labels


@pytest.mark.processes
@pytest.mark.parametrize(
    ("gib", "index", "in_all"), [(32, 4, 37.5), (128, 8, 138), (1024, 32, 1061)]
)
def test_the_chart_and_init_give_a_new_node_the_same_metadata_limit(gib, index, in_all):
    manifests = chart({"etcd": {"endpoints": "http://etcd:2379"}, "memoryGiB": gib})
    pod = node_pod(manifests)
    of_chart = load(NodeConfig, {}, environ=environment(pod, manifests))
    of_init = settings.compose({"memory_limit_bytes": gib << 30, "bind": "127.0.0.1"}, set())
    assert of_chart.metadata_bytes == of_init.metadata_bytes == index << 30
    assert parse_size(pod["containers"][0]["resources"]["limits"]["memory"]) == in_all * 2**30


@pytest.mark.processes
@pytest.mark.parametrize(
    ("config", "options"), [({}, ["--is-upgrade"]), ({"metadata_limit_bytes": 0}, [])]
)
def test_an_earlier_installation_keeps_its_limits(config, options):
    values = {"etcd": {"endpoints": "http://etcd:2379"}, "memoryGiB": 1024, "config": config}
    pod = node_pod(manifests := chart(values | {"generateSecrets": False}, *options))
    assert load(NodeConfig, {}, environ=environment(pod, manifests)).metadata_bytes == 128 << 30
    assert parse_size(pod["containers"][0]["resources"]["limits"]["memory"]) == 1169 << 30


def test_the_chart_chooses_the_buckets_of_a_new_cluster_only():
    config = load(NodeConfig, {}, environ=environment(node_pod(), MANIFESTS))
    assert config.new_bucket_count == FLEET_BUCKETS
    assert "bucket_count" not in origins(config)


@pytest.mark.processes
@pytest.mark.parametrize(("most", "copies"), [(8, "replication_factor"), ("5%", "min_in_sync")])
def test_several_hosts_are_upgraded_at_a_time_only_with_one_copy(most, copies, capfd):
    values = {"etcd": {"endpoints": "http://etcd:2379"}, "maxUnavailable": most}
    strategy = spec_of("DaemonSet", chart(values))["updateStrategy"]
    assert strategy["rollingUpdate"]["maxUnavailable"] == most
    with pytest.raises(AssertionError):
        chart(values | {"config": {copies: 2}})
    assert "must be 1 with several copies" in capfd.readouterr().err


def test_a_node_that_was_ready_counts_as_available_until_it_ends():
    probe = node_pod()["containers"][0]["readinessProbe"]
    assert probe["periodSeconds"] * probe["failureThreshold"] > 10 * 365 * 86400
    assert spec_of("DaemonSet", MANIFESTS)["minReadySeconds"] == 0


@pytest.mark.processes
def test_a_hung_node_is_killed_within_a_minute_however_long_a_drain_may_take(other):
    probe = node_pod(other)["containers"][0]["livenessProbe"]
    verdict_s = probe["periodSeconds"] * probe["failureThreshold"] + probe["timeoutSeconds"]
    assert verdict_s + probe["terminationGracePeriodSeconds"] < 60


@pytest.mark.processes
def test_chart_values_reach_the_manifests_and_the_node_config(other):
    pod = node_pod(other)
    config = load(NodeConfig, {}, environ=environment(pod, other))
    assert (config.move_bytes_per_s, config.published_index) == (1 << 30, False)
    assert (len(config.etcd.endpoints), config.etcd.session_ttl_s) == (2, 8)
    assert config.zone == "rack-a"
    (container,) = pod["containers"]
    assert [amounts["rdma/hca"] for amounts in container["resources"].values()] == ["1", "1"]
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"], "add": ["IPC_LOCK"]}
    assert (config.etcd.user, config.etcd.password) == ("username", "password")
    assert parse_size(pod["volumes"][0]["emptyDir"]["sizeLimit"]) == shared_bytes(config)
    assert [volume["hostPath"]["path"] for volume in pod["volumes"][-2:]] == [*config.disk_path]
    assert spec_of("PrometheusRule", other)["groups"][0]["rules"] == ALERTS
    assert {"p2pkv.json": text("monitoring/dashboard.json")} in [m.get("data") for m in other]


@pytest.mark.processes
@pytest.mark.parametrize("values", [{"sharedMemory": "pod"}, {"config": {"on_stop": "drain"}}])
def test_a_pod_drains_with_pod_local_shared_memory_or_if_configured_to(values):
    manifests = chart({"etcd": {"endpoints": "http://etcd:2379"}} | values)
    assert environment(node_pod(manifests), manifests)["P2PKV_ON_STOP"] == "drain"


@pytest.mark.processes
@pytest.mark.parametrize(
    ("config", "copies"),
    [
        ({"replication_factor": 2}, 2),
        ({"min_in_sync": 2}, 2),
        ({"min_in_sync": "2", "replication_factor": 3}, 3),
    ],
)
def test_the_charts_replication_factor_is_the_configured_one_or_min_in_sync(config, copies):
    manifests = chart({"etcd": {"endpoints": "http://etcd:2379"}, "config": config})
    environ = environment(node_pod(manifests), manifests)
    assert load(NodeConfig, {}, environ=environ).replication_factor == copies


@pytest.mark.processes
def test_the_chart_can_disable_prefaulting():
    manifests = chart({"etcd": {"endpoints": "http://etcd:2379"}, "config": {"prefault": False}})
    assert not load(NodeConfig, {}, environ=environment(node_pod(manifests), manifests)).prefault


def test_the_free_memory_pod_has_the_nodes_hosts_user_and_volume():
    test_manifests_fit_the_schema([FREE_MEMORY])
    pod, node = node_pod([FREE_MEMORY]), node_pod()
    assert pod["securityContext"].items() <= node["securityContext"].items()
    assert all(pod[field] == node[field] for field in ("nodeSelector", "tolerations"))
    assert pod["volumes"] == node["volumes"][:1]
    assert pod["initContainers"][0]["volumeMounts"] == node["containers"][0]["volumeMounts"][:1]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"etcd": {"userSecret": "user"}}, "set etcd.endpoints"),
        ({"etcd": {"endpoints": "http://a:1", "upgradeStep": 1}}, "upgrade without it"),
        ({"resources": {"limits": {"memory": "1Gi"}}}, "memoryGiB"),
        ({"memoryGB": 8}, "memoryGB"),
        ({"config": {"memory_limit_bytes": "1TiB"}}, "config.memory_limit_bytes"),
        ({"config": {"etcd": {"endpoints": "http://a:1"}}}, "config.etcd.endpoints"),
        ({"config": {"http_address": False}}, "config.http_address"),
        ({"config": {"zone": "a"}}, "only one"),
        ({"etcd": {"endpoints": ["http://etcd"]}}, "endpoints"),
        ({"image": {"tag": 1.10}}, "tag"),
        ({"memoryGiB": None}, "memoryGiB"),
    ],
)
def test_the_chart_rejects_invalid_values(values, named, capfd):
    with pytest.raises(AssertionError):
        chart(OTHER_CHOICES | values)
    assert named in capfd.readouterr().err


@pytest.fixture(scope="module")
def defaults():
    return chart({})


def secrets_of(manifests):
    return {m["metadata"]["name"]: m["stringData"] for m in manifests if m["kind"] == "Secret"}


@pytest.mark.processes
def test_only_the_nodes_get_access_to_the_charts_etcd(defaults):
    test_manifests_fit_the_schema(defaults)
    environ = environment(node_pod(defaults), defaults)
    etcd = load(NodeConfig, {}, environ=environ).etcd
    members = spec_of("StatefulSet", defaults)["template"]
    (stable,) = (m for m in defaults if m["kind"] == "Service" and "clusterIP" not in m["spec"])
    assert etcd.endpoints == (
        f"https://{stable['metadata']['name']}.default.svc:2379",
        "https://p2pkv-other-etcd-0.p2pkv-other-etcd.default.svc:2379",
    )
    assert (etcd.user, etcd.cert_file) == ("", "/etc/p2pkv-etcd/tls.crt")
    command = members["spec"]["containers"][0]["command"]
    assert {"--client-cert-auth", "--peer-client-cert-auth"} < set(command)
    assert "--listen-client-urls=https://0.0.0.0:2379" in command
    assert load(ClientConfig, {}, environ=environ).etcd == etcd

    (shared,) = (m["data"] for m in defaults if m["metadata"]["name"] == "p2pkv-other-client")
    engine = load(ClientConfig, {}, environ=shared)
    assert (engine.etcd, engine.seeds) == (None, ("tcp://p2pkv-other-nodes.default.svc:7400",))
    pods = members, spec_of("DaemonSet", defaults)["template"]
    assert [rule["from"] for rule in spec_of("NetworkPolicy", defaults)["ingress"]] == [
        [{"podSelector": {"matchLabels": pod["metadata"]["labels"]}}] for pod in pods
    ]


@pytest.mark.processes
def test_the_chart_makes_a_random_key_with_its_token(defaults):
    own, other = secrets_of(defaults), secrets_of(chart(OTHER_CHOICES | {"generateSecrets": True}))
    assert (own.keys(), other.keys()) == ({"p2pkv-key", "p2pkv-other-etcd"}, {"p2pkv-key"})
    assert own["p2pkv-key"] != other["p2pkv-key"]
    for secret in own["p2pkv-key"], other["p2pkv-key"]:
        (key,) = cluster_key.parse(secret["key"].encode())
        assert secret["token"] == key.token


@pytest.mark.processes
def test_the_charts_etcd_takes_volumes_and_secrets_that_it_is_given():
    values = {"etcd": {"storageClass": "fast"}, "generateSecrets": False, "hostNetwork": True}
    manifests = chart(values)
    test_manifests_fit_the_schema(manifests)
    assert not secrets_of(manifests)
    members = spec_of("StatefulSet", manifests)
    assert members["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"
    assert "emptyDir" not in str(members["template"]["spec"]["volumes"])
    assert {"ports": [{"port": 2379}]} in spec_of("NetworkPolicy", manifests)["ingress"]


@pytest.mark.processes
def test_the_charts_etcd_has_a_volume_unless_it_is_disabled(defaults):
    (claim,) = spec_of("StatefulSet", defaults)["volumeClaimTemplates"]
    assert "storageClassName" not in claim["spec"]
    manifests = chart({"etcd": {"volume": False}})
    test_manifests_fit_the_schema(manifests)
    members = spec_of("StatefulSet", manifests)
    assert "volumeClaimTemplates" not in members
    assert members["updateStrategy"] == {"type": "OnDelete"}


@pytest.mark.processes
def test_scaling_etcd_to_three_members_uses_new_volumes_and_restarts_no_node(defaults):
    three = chart({"etcd": {"members": 3}})
    test_manifests_fit_the_schema(three)
    assert len(environment(node_pod(three), three)["P2PKV_ETCD__ENDPOINTS"].split(",")) == 4
    assert spec_of("DaemonSet", three) == spec_of("DaemonSet", defaults)
    one_claim, other_claim = (
        spec_of("StatefulSet", manifests)["volumeClaimTemplates"][0]["metadata"]["name"]
        for manifests in (defaults, three)
    )
    assert one_claim != other_claim


@pytest.mark.processes
@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"members": 2}, "members"),
        ({"members": 3, "volume": False}, "needs volumes"),
        ({"storageClass": "fast", "volume": False}, "remove one of them"),
    ],
)
def test_the_chart_rejects_invalid_etcd_values(values, named, capfd):
    with pytest.raises(AssertionError):
        chart({"etcd": values})
    assert named in capfd.readouterr().err


AS_PEOPLE_WRITE = """
enabled: true
user: null
image: {tag: 20261226}
etcd: {endpoints: "https://etcd:2379", tlsSecret: "123", clientCertificate: false}
config: {ucx: off, etcd: {session_ttl_s: 8, user: me, password: hunter2}, weight: null}
zone: {byHost: {gpu-1: rack-a, gpu-2: 7}}
podLabels: {team: 7, app.kubernetes.io/name: other}
nodeSelector: {gpu: true}
monitoring: {dashboard: true, labels: {grafana_dashboard: 1}}
"""


@pytest.fixture(scope="module")
def casual():
    return chart(yaml.safe_load(AS_PEOPLE_WRITE))


@pytest.mark.processes
def test_the_chart_accepts_loosely_typed_values(casual):
    pod = node_pod(casual)
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert not {"runAsUser", "runAsGroup", "fsGroup"} & pod["securityContext"].keys()
    assert pod["containers"][0]["image"] == "p2pkv:20261226"
    assert pod["nodeSelector"]["gpu"] == "true"
    labels = spec_of("DaemonSet", casual)["template"]["metadata"]["labels"]
    assert (labels["team"], labels["app.kubernetes.io/name"]) == ("7", "p2pkv")
    environ = environment(pod, casual)
    del environ["P2PKV_CONFIG"]
    config = load(NodeConfig, {}, environ=environ)
    assert (config.ucx, config.etcd.session_ttl_s, config.etcd.password) == ("off", 8, "hunter2")
    assert (config.etcd.ca_file, config.etcd.cert_file) == ("/etc/p2pkv-etcd/ca.crt", "")
    assert [m["kind"] for m in casual if "hunter2" in str(m)] == ["Secret"]
    (dashboard,) = (m for m in casual if "p2pkv.json" in m.get("data", ()))
    assert dashboard["metadata"]["labels"]["grafana_dashboard"] == "1"


@pytest.mark.processes
def test_each_host_gets_its_zone(casual, tmp_path):
    pod = node_pod(casual)
    (volume,) = (volume for volume in pod["volumes"] if "configMap" in volume)
    (mount,) = (m for m in pod["containers"][0]["volumeMounts"] if m["name"] == volume["name"])
    (files,) = (m["data"] for m in casual if m["metadata"]["name"] == volume["configMap"]["name"])
    for host, zone in ("gpu-1", "rack-a"), ("gpu-2", "7"):
        (tmp_path / host).write_text(files[host])
        environ = environment(pod, casual, host)
        path = environ["P2PKV_CONFIG"].replace("$(P2PKV_HOST)", environ["P2PKV_HOST"])
        environ["P2PKV_CONFIG"] = path.replace(mount["mountPath"], str(tmp_path))
        assert load(NodeConfig, {}, environ=environ).zone == zone


@pytest.mark.processes
def test_manifests_from_loosely_typed_values_fit_the_schema(casual):
    test_manifests_fit_the_schema(casual)


@pytest.mark.processes
def test_a_chart_that_is_switched_off_makes_nothing():
    assert chart(OTHER_CHOICES | {"enabled": False}) == []


@pytest.mark.processes
def test_the_directory_for_disk_failure_records_is_writable_despite_a_read_only_root(
    other, monkeypatch
):
    pod, unit = node_pod(other), text("systemd/p2pkv.service")
    mounts = {m["name"]: m["mountPath"] for m in pod["containers"][0]["volumeMounts"]}
    managed = "/var/lib/" + re.search(r"StateDirectory=(.*)", unit)[1]
    for home, writable in (
        (environment(pod, other)["XDG_STATE_HOME"], mounts["state"]),
        (re.search(r"Environment=XDG_STATE_HOME=(.*)", unit)[1], managed),
    ):
        monkeypatch.setenv("XDG_STATE_HOME", home)
        assert local_state.directory("disks").is_relative_to(writable)


@pytest.mark.parametrize("pod", [CLIENT, ENGINE["spec"]["template"]], ids=["doctor", "engine"])
def test_a_clients_pod_shares_user_and_memory_with_the_node(pod):
    client, node = pod["spec"], node_pod()
    assert client["securityContext"].items() <= node["securityContext"].items()
    assert all(volume in client["volumes"] for volume in node["volumes"])
    mounts = client["containers"][0]["volumeMounts"]
    assert all(mount in mounts for mount in node["containers"][0]["volumeMounts"])
    settings = {item for item in environment(client).items() if item[0].startswith("P2PKV_")}
    assert set() < settings <= environment(node).items()


def test_images_have_this_version():
    users = (
        *node_pod()["containers"],
        *CLIENT["spec"]["containers"],
        *node_pod([FREE_MEMORY])["initContainers"],
        *node_pod([FREE_MEMORY])["containers"],
        SERVICES["node-1"],
        SERVICES["key"],
    )
    assert {user["image"] for user in users} == {f"p2pkv:{__version__}"}


def test_compose_nodes_have_enough_memory_for_their_config_and_are_scraped():
    (job,) = yaml.safe_load(text("monitoring/prometheus.yml"))["scrape_configs"]
    targets = job["static_configs"][0]["targets"]
    for target in targets:
        node = SERVICES[target.partition(":")[0]]
        environ = variables("Dockerfile") | node["environment"]
        config = node_config(environ, int(node["stop_grace_period"][:-1]), bind="10.0.0.7")
        assert target == f"{node['hostname']}:{config.http[1]}"
        assert shared_bytes(config) < parse_size(node["mem_limit"])
        holder = SERVICES[node["ipc"].removeprefix("service:")]
        assert (holder["ipc"], holder["image"] != node["image"]) == ("shareable", True)
        assert len(targets) * shared_bytes(config) <= parse_size(holder["shm_size"])
    for source in re.findall(r"- (\.\S+?):", text("compose/compose.yaml")):
        assert (DEPLOY / "compose" / source).is_file()


def test_the_environment_file_fits_the_unit():
    environ = variables("systemd/p2pkv.env")
    del environ["P2PKV_REPLICATION_FACTOR"]  # It is commented out.
    kill_after_s = re.search(r"TimeoutStopSec=(\d+)", text("systemd/p2pkv.service"))[1]
    environ["P2PKV_ETCD__ENDPOINTS"] = environ["P2PKV_ETCD__ENDPOINTS"].replace("http", "https")
    node_config(environ, int(kill_after_s))


@pytest.mark.processes
def test_systemd_analyze_accepts_the_units(tmp_path):
    node, engine = tmp_path / "p2pkv.service", tmp_path / "engine.service"
    node.write_text(text("systemd/p2pkv.service").replace("/opt/p2pkv", sys.prefix))
    engine.write_text(text("systemd/engine.conf") + "ExecStart=/bin/true\n")
    parent = tmp_path / re.search(r"^Slice=(.*)", node.read_text(), re.MULTILINE)[1]
    parent.write_text(text(f"systemd/{parent.name}"))
    # Of a line that it does not understand it only warns.
    said = run(program("systemd-analyze"), "verify", node, engine, parent, stderr=subprocess.STDOUT)
    assert str(tmp_path) not in said


@pytest.mark.processes
def test_the_slurm_script_parses_and_uses_only_known_variables():
    run("bash", "-n", DEPLOY / "slurm/p2pkv.sbatch")
    names = set(re.findall(r"P2PKV_\w+", text("slurm/p2pkv.sbatch")))
    assert set() < names - {"P2PKV_DIRECTORY"} <= KNOWN


@pytest.mark.processes
def test_promtool_accepts_the_configuration_and_the_dashboards_queries(tmp_path):
    run(
        program("promtool"),
        "check",
        "config",
        "--syntax-only",
        DEPLOY / "monitoring/prometheus.yml",
    )
    rules = [
        {"record": f"panel{panel['id']}", "expr": target["expr"].replace("$__rate_interval", "1m")}
        for panel in DASHBOARD["panels"]
        for target in panel["targets"]
    ]
    (tmp_path / "rules").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    run(program("promtool"), "check", "rules", tmp_path / "rules")


def test_the_dashboard_uses_metrics_that_the_engines_export():
    from p2pkv.adapters.blocks.tally import COUNTS
    from p2pkv.adapters.sglang import counters

    # vLLM's Rust frontend exports none of ours, so only what no node can know comes from there.
    exported = {f"sglang:p2pkv_{name}" for name in counters.BY_STATE}
    assert set(re.findall(r"\w+:p2pkv_\w+", json.dumps(DASHBOARD))) == exported
    names = ("lookups", "lookups_unavailable")
    assert all(name in COUNTS and f"{name}_total" in counters.TEXTS for name in names)
    exported = {f"{engine}:p2pkv_{name}_total" for engine in ("vllm", "sglang") for name in names}
    assert set(re.findall(r"\w+:p2pkv_\w+", json.dumps(ALERTS))) == exported


@pytest.mark.processes
@pytest.mark.parametrize(("tokens", "lookups", "shown"), [(60, 60, 0.75), (0, 60, 0.25), (0, 0, 1)])
def test_the_dashboards_hit_rate_is_that_of_engines_if_any(tmp_path, tokens, lookups, shown):
    (panel,) = (panel for panel in DASHBOARD["panels"] if panel["title"] == "Hit rate")
    query = panel["targets"][0]["expr"]
    for variable, value in {"$__rate_interval": "5m", "$job": "j", "$node": ".*"}.items():
        query = query.replace(variable, value)
    rises = {
        'p2pkv_hits_total{job="j"}': 60,
        'p2pkv_misses_total{job="j"}': 0,
        'p2pkv_engine_keys_total{job="j",outcome="found"}': lookups,
        'p2pkv_engine_keys_total{job="j",outcome="missed"}': 3 * lookups,
        'p2pkv_engine_prompt_tokens_total{job="j",source="own"}': 3 * tokens,
        'p2pkv_engine_prompt_tokens_total{job="j",source="computed"}': tokens,
    }
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": f"0+{n}x10"} for name, n in rises.items()],
        "promql_expr_test": [{"expr": query, "eval_time": "9m", "exp_samples": [{"value": shown}]}],
    }
    (tmp_path / "test").write_text(json.dumps({"tests": [case]}))
    run(program("promtool"), "test", "rules", tmp_path / "test")


@pytest.mark.processes
def test_each_alert_fires_when_it_should_and_names_a_remedy():
    cases = DEPLOY.parent / "tests/deploy/alerts_test.yml"
    run(program("promtool"), "test", "rules", cases)
    for rule in ALERTS:
        assert f'alertname="{rule["alert"]}"' in cases.read_text()
        assert rule["annotations"]["description"]
