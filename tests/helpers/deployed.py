"""The files of deploy/, read as the programs that they are for would read them."""

import json
import re
from pathlib import Path

import yaml

DEPLOY = Path(__file__).parents[2] / "deploy"


def text(name):
    return (DEPLOY / name).read_text()


def documents(content):
    return list(filter(None, yaml.safe_load_all(content)))


MANIFESTS = documents(text("kubernetes/p2pkv.yaml"))
CLIENT = yaml.safe_load(text("kubernetes/client.yaml"))
FREE_MEMORY = yaml.safe_load(text("kubernetes/free-memory.yaml"))
SERVICES = yaml.safe_load(text("compose/compose.yaml"))["services"]
ALERTS = yaml.safe_load(text("monitoring/alerts.yml"))["groups"][0]["rules"]
DASHBOARD = json.loads(text("monitoring/dashboard.json"))


def variables(name):
    """Also those that are commented out. Of a Dockerfile, only the last stage counts."""
    return dict(re.findall(r"(P2PKV_\w+)=(\S+)", text(name).rpartition("\nFROM ")[2]))


def spec_of(kind, manifests):
    (spec,) = (manifest["spec"] for manifest in manifests if manifest["kind"] == kind)
    return spec


def node_pod(manifests=MANIFESTS):
    return spec_of("DaemonSet", manifests)["template"]["spec"]


def environment(pod, manifests=MANIFESTS, host="gpu-1", address="10.0.0.7"):
    (container,) = pod["containers"]
    named = {(m["kind"], m["metadata"]["name"]): m for m in manifests}
    fields = {"spec.nodeName": host, "status.podIP": address, "metadata.labels['rack']": "rack-a"}
    found = variables("Dockerfile")
    for source in container["envFrom"]:
        if "secretRef" in source:
            found |= named["Secret", source["secretRef"]["name"]]["stringData"]
        else:
            found |= named["ConfigMap", source["configMapRef"]["name"]]["data"]
    for variable in container.get("env", ()):
        found[variable["name"]] = variable.get("value")
        for source in variable.get("valueFrom", {}).values():
            found[variable["name"]] = source.get("key") or fields[source["fieldPath"]]
    return found
