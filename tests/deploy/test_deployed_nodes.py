"""Real nodes with the settings of deploy/.

With P2PKV_TEST_ROOTS, the folder in which scripts/build_root.py has built both Dockerfiles, they
run as containers do: in that root, read-only, as process 1 and as the image's user.
"""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
import psutil
import pytest
from deployed import ALERTS, CLIENT, DASHBOARD, FREE_MEMORY, SERVICES, environment, node_pod, text
from onduty import get
from prometheus_client.parser import text_string_to_metric_families

from p2pkv import Client
from p2pkv.config import ClientConfig, load
from p2pkv.etcd_server import EtcdCluster
from p2pkv.protocol.vllm_usage import to_report
from p2pkv.protocol.wire import Usage
from p2pkv.testing.waiting import wait_for
from p2pkv.transport.cluster_key import Key, render

ROOTS = os.environ.get("P2PKV_TEST_ROOTS")
POD = node_pod()
(CONTAINER,) = POD["containers"]
ENTER = """
root=$1 user=$2; shift 2
mount --bind -o ro "$root" "$root"
mount -t proc proc "$root/proc"
while [ "$1" != -- ]; do mount --bind "$1" "$root$2"; shift 2; done
hostname node-1
exec setpriv --no-new-privs chroot --userspec="$user" "$1" "$root" "${@:2}"
"""


def contained(command, environ, mounts, image="Dockerfile"):
    made = json.loads(Path(ROOTS, f"{image}.json").read_text())
    mounts = {path: path for path in ("/dev/shm", "/dev/null", "/dev/urandom")} | mounts
    pairs = [path for target, source in mounts.items() for path in (source, target)]
    apart = ["unshare", "--mount", "--uts", "--pid", "--kill-child", "bash", "-ec", ENTER, "bash"]
    command = [*apart, made["root"], made["user"], *pairs, "--", *command]
    return subprocess.Popen(command, env=made["env"] | environ)


def start(arguments, environ, secret):
    if ROOTS:
        return contained(["p2pkv", *arguments], environ, {"/etc/p2pkv": secret})
    environ = os.environ | environ | {"P2PKV_KEY_FILE": str(secret / "key")}
    return subprocess.Popen([sys.executable, "-m", "p2pkv.cli", *arguments], env=environ)


def stop(process):
    (psutil.Process(process.pid).children()[0] if ROOTS else process).send_signal(signal.SIGTERM)
    return process.wait()


def publish(secret, *keys):
    """As the kubelet does: root's file, for the pod's group, behind a link that is swapped."""
    file = secret / f"..{keys[0].id}" / "key"
    file.parent.mkdir(parents=True)
    file.write_text(render(keys))
    file.chmod(POD["volumes"][1]["secret"]["defaultMode"])
    os.chown(file, 0, POD["securityContext"]["fsGroup"])
    for name, target in (("..data", file.parent.name), ("key", "..data/key")):
        (secret / "..new").symlink_to(target)
        (secret / "..new").replace(secret / name)


def passes_probes(url):
    probes = (CONTAINER[f"{kind}Probe"] for kind in ("startup", "liveness", "readiness"))
    with suppress(OSError):
        return all(get(url, probe["httpGet"]["path"])[0] == 200 for probe in probes)


def not_exported(metrics):
    """The metrics, labels and values of labels that alerts and dashboard ask for in vain.

    Those of tenants are left out, since this cluster has none.
    """
    samples = [s for family in text_string_to_metric_families(metrics) for s in family.samples]
    there = {
        (s.name, *pair[:n]) for s in samples for pair in [(), *s.labels.items()] for n in (1, 2)
    }
    queries = [rule["expr"] for rule in ALERTS]
    queries += [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
    queries += [variable["query"] for variable in DASHBOARD["templating"]["list"]]
    asked = set()
    # A scalar has no labels, so the rest of its query does not ask it for any.
    for query in (part for whole in queries for part in whole.split("scalar(")):
        groups = re.findall(r"\w+", " ".join(re.findall(r"by \((.*?)\)", query)))
        for name, matchers in re.findall(r"(?<!:)(p2pkv_\w+)(\{.*?\})?", query):
            asked |= {(name,), *((name, label) for label in groups)}
            for label, values in re.findall(r'(\w+)=~?"(.*?)"', matchers):
                asked |= {(name, label, value) for value in values.split("|")}
    return {
        wanted
        for wanted in asked - there
        if not {"job", "instance"} & set(wanted) and not wanted[0].startswith("p2pkv_tenant_")
    }


@pytest.mark.processes
@pytest.mark.isolated  # for the fixed ports; and all processes end with the test
@pytest.mark.parametrize("copies", [1, pytest.param(2, marks=pytest.mark.long)])
def test_a_pod_replaces_a_systemd_node_and_exports_the_alert_and_dashboard_metrics(
    tmp_path, capfd, copies
):
    """A cluster that was created with two copies keeps them under the files as they are."""
    secret, key, new_key = tmp_path / "secret", Key.new(), Key.new()
    publish(secret, key)
    unit = dict(re.findall(r"^(\w+)=(.*)", text("systemd/p2pkv.env"), re.MULTILINE))
    values = {f"k{i}": os.urandom(1000) for i in range(50)}
    with EtcdCluster(1) as etcd:
        here = {"P2PKV_ETCD__ENDPOINTS": etcd.endpoints[0]}

        def node(arguments, environ):
            url = environ["P2PKV_HTTP_ADDRESS"].replace("0.0.0.0", environ["P2PKV_BIND"])
            small = {"P2PKV_MEMORY_LIMIT_BYTES": "64MiB", "P2PKV_BUCKET_COUNT": "8"}
            process = start(arguments, environ | here | small | {"P2PKV_HTTP_ADDRESS": url}, secret)
            wait_for(lambda: passes_probes(url), "the probes pass")
            return process, url

        unit |= {"P2PKV_BIND": "127.0.0.2", "P2PKV_NODE_ID": "unit"}
        old, _ = node(["node"], unit | ({"P2PKV_REPLICATION_FACTOR": "2"} if copies == 2 else {}))
        engine = environment(CLIENT["spec"]) | here
        config = load(ClientConfig, {"key_file": str(secret / "key")}, environ=engine)
        with Client.from_config(config) as kv:
            kv.batch_put(values)
        assert stop(old) == 0
        old, _ = node(["node"], unit)
        disk = {"P2PKV_DISK_PATH": "/dev/shm/disk", "P2PKV_DISK_LIMIT": "256MiB"}
        new, url = node(CONTAINER["args"], environment(POD, address="127.0.0.3") | disk)
        if ROOTS:
            assert start(CLIENT["spec"]["containers"][0]["args"], engine, secret).wait() == 0
        assert start(["drain", "unit"], engine, secret).wait() == 0
        assert stop(old) == 0
        with Client.from_config(config) as kv:
            assert {name: kv.get(name) for name in values} == values
            kv.put("k", b"v")
            counts = {"found_tokens": 1} | to_report({"nonfinite_blocks": 1}, "process")
            assert kv.report_usage(Usage("f", "model", counts))
        with Client.from_config(msgspec.structs.replace(config, path="tcp")) as kv:
            kv.put("k", kv.get("k"))

        bearer = {"Authorization": f"Bearer {new_key.token}"}
        assert get(url, "/metrics", **bearer)[0] == 401
        publish(secret, new_key, key)
        wait_for(lambda: get(url, "/metrics", **bearer)[0] == 200, "the new key is taken")
        metrics = get(url, "/metrics", **bearer)[1]
        # These nodes have no RDMA device, and so no series of that transport.
        assert not_exported(metrics) == {("p2pkv_request_bytes_total", "transport", "ucx")}
        assert f"\np2pkv_replication_factor {copies}" in metrics
        assert stop(new) == 0
    assert [file.name for file in Path("/dev/shm").glob("p2pkv-*")] == ["p2pkv-gpu-1@prod.kept"]
    assert start(node_pod([FREE_MEMORY])["initContainers"][0]["args"], {}, secret).wait() == 0
    assert not list(Path("/dev/shm").glob("p2pkv-*"))
    assert not re.search("chmod|has no effect", capfd.readouterr().err)


@pytest.mark.isolated if ROOTS else pytest.mark.skip("needs P2PKV_TEST_ROOTS")
def test_the_compose_files_commands_start_a_healthy_node(tmp_path):
    (tmp_path / "hosts").write_text("127.0.0.1 localhost etcd\n127.0.0.2 node-1\n")
    images = {"key": "Dockerfile", "node-1": "Dockerfile", "etcd": "etcd.Dockerfile"}

    def run(name, command):
        volume, path, *_ = SERVICES[name]["volumes"][0].split(":")
        if not (tmp_path / volume).exists():
            subprocess.run(
                ["cp", "-a", f"{ROOTS}/{images[name]}{path}", tmp_path / volume], check=True
            )
        mounts = {path: tmp_path / volume, "/etc/hosts": tmp_path / "hosts"}
        command = [word.replace("$$", "$") for word in command]
        return contained(command, SERVICES[name].get("environment", {}), mounts, images[name])

    def up(name, command):
        process, check = run(name, command), SERVICES[name]["healthcheck"]["test"][1:]
        wait_for(lambda: run(name, check).wait() == 0, f"{name} is healthy")
        return process

    for _ in range(2):
        assert run("key", SERVICES["key"]["entrypoint"]).wait() == 0
    etcd = up("etcd", ["etcd", *SERVICES["etcd"]["command"]])
    node = up("node-1", SERVICES["node-1"]["entrypoint"])
    token = (tmp_path / "key/token").read_text().strip()
    assert get("127.0.0.2:7405", "/metrics", Authorization=f"Bearer {token}")[0] == 200
    assert run("node-1", ["p2pkv", "status"]).wait() == 0
    assert stop(node) == 0
    stop(etcd)
