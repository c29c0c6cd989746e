"""What an operator looks at a cluster with: HTTP, Prometheus' programs, a browser."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest


def program(name):
    found = shutil.which(name, path=f"{sys.prefix}/bin") or shutil.which(name)
    return found or pytest.skip(f"no {name}: `scripts/test --all suite` fetches it")


def get(url, path, **headers):
    """Status and text."""
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=30)) as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def urls(cluster):
    with cluster.client() as kv:
        return {stats.member.node: stats.labels["http"] for stats in kv.stats().values()}


class Browser:
    """One tab of Chromium, driven by its DevTools protocol over a pipe."""

    def __init__(self, directory):
        command = [
            "sh",
            "-c",
            'exec "$@" 3<&0 4>&1 >&2',
            "-",
            program("chromium-headless-shell"),
            "--remote-debugging-pipe",
            f"--user-data-dir={directory}",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-background-networking",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        buses = ("DBUS_SYSTEM_BUS_ADDRESS", "DBUS_SESSION_BUS_ADDRESS")
        environ = os.environ | dict.fromkeys(buses, f"unix:path={directory}/no-bus")
        self._process = subprocess.Popen(command, **pipes, env=environ, start_new_session=True)
        self._unread, self._session, self.errors = b"", {}, []
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", **target, flatten=True)
        self.call("Runtime.enable")

    def call(self, method, **params):
        message = {"id": 1, "method": method, "params": params, **self._session}
        self._process.stdin.write(json.dumps(message).encode() + b"\0")
        self._process.stdin.flush()
        while "id" not in (answer := self._read()):
            if answer["method"] == "Runtime.exceptionThrown":
                self.errors.append(answer["params"])
        assert "result" in answer, answer
        return answer["result"]

    def _read(self):
        while b"\0" not in self._unread:
            more = self._process.stdout.read1(1 << 20)
            assert more, "Chromium has ended"
            self._unread += more
        message, _, self._unread = self._unread.partition(b"\0")
        return json.loads(message)

    def value(self, expression):
        answer = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        return answer["result"].get("value")

    def text(self, selector):
        return self.value(f"document.querySelector({selector!r})?.innerText") or ""

    def be(self, width, scheme="light"):
        size = {"width": width, "height": 600, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.call("Emulation.setEmulatedMedia", features=features)

    def press(self, key, code, text=""):
        for kind in ("keyDown", "keyUp"):
            self.call(
                "Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=code, text=text
            )

    def close(self):
        with self._process:
            os.killpg(self._process.pid, signal.SIGKILL)
