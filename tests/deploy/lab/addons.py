"""Gives kube-lab what a cluster's add-ons give it: names for Services, and volumes for claims."""

import json
import os
import signal
import ssl
import subprocess
import time
import traceback
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

LAB = Path(os.environ["LAB"])
TOKEN = (LAB / "shared/tokens").read_text().split(",")[0]
API = HTTPSConnection(
    "10.77.0.1", 6443, timeout=30, context=ssl.create_default_context(cafile=LAB / "shared/lab.crt")
)


def request(method, path, body=None):
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    API.request(method, path, body and json.dumps(body), headers)
    response = API.getresponse()
    answer = response.read()
    if response.status >= 400:
        raise HTTPException(answer)
    return json.loads(answer)


def publish_names():
    """Treats every Service as headless, since no proxy serves the addresses of the others."""
    lines = {"10.77.0.1 etcd etcd.default.svc.cluster.local\n"}
    for found in request("GET", "/apis/discovery.k8s.io/v1/endpointslices")["items"]:
        service = found["metadata"]["labels"]["kubernetes.io/service-name"]
        name = f"{service}.{found['metadata']['namespace']}.svc.cluster.local"
        for endpoint in found["endpoints"] or []:
            if endpoint["conditions"].get("ready"):
                own = f"{endpoint['hostname']}.{name}" if "hostname" in endpoint else ""
                lines.add(f"{endpoint['addresses'][0]} {own} {name}\n")
    text = "".join(sorted(lines))
    if text != (LAB / "names").read_text():
        (LAB / "names.new").write_text(text)
        (LAB / "names.new").replace(LAB / "names")
        os.kill(int((LAB / "dns.pid").read_text()), signal.SIGHUP)


def provide_volumes():
    """Gives each claim a new folder on the host that the scheduler has chosen for it."""
    for claim in request("GET", "/api/v1/persistentvolumeclaims")["items"]:
        metadata = claim["metadata"]
        host = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")
        if not host or claim["spec"].get("volumeName"):
            continue
        folder = f"/var/lib/volumes/{metadata['name']}-{metadata['uid']}"
        subprocess.run(["on-host", host, "mkdir", "-p", folder], check=True)
        on_host = {"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}
        spec = {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "claimRef": {key: metadata[key] for key in ("name", "namespace", "uid")},
            "local": {"path": folder},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_host]}]}},
            "storageClassName": "lab",
        }
        volume = {"metadata": {"name": f"pvc-{metadata['uid']}"}, "spec": spec}
        request("POST", "/api/v1/persistentvolumes", volume)


if __name__ == "__main__":
    while True:
        try:
            publish_names()
            provide_volumes()
        except (OSError, HTTPException, subprocess.CalledProcessError):
            traceback.print_exc()
            API.close()
        time.sleep(0.5)
