"""One module-level client serves the workers of the real gunicorn and uWSGI.

``scripts/test --all workers`` installs the servers, and runs these tests.
"""

import itertools
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest
from clusters import Cluster

from p2pkv.testing.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.processes

GUNICORN = "{python} -m gunicorn --bind fd://{fd} --workers 2 --timeout 0 --preload"
UWSGI = "uwsgi --http-socket fd://{fd} --home {home} --processes 2 --need-app -w web_app:wsgi"
SERVERS = {
    "gunicorn-sync": f"{GUNICORN} web_app:wsgi",
    "gunicorn-gevent": f"{GUNICORN} -k gevent web_app:wsgi",
    "gunicorn-gevent-patched-first": f"env PATCH_AT_IMPORT=1 {GUNICORN} -k gevent web_app:wsgi",
    "gunicorn-uvicorn": f"{GUNICORN} -k uvicorn_worker.UvicornWorker web_app:asgi",
    "uwsgi": f"{UWSGI} --master",
    "uwsgi-threads": f"{UWSGI} --master --threads 4",
}
KEYS = map("/{}".format, itertools.count())


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


@contextmanager
def serving(command, environment):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, port = listener.fileno(), listener.getsockname()[1]
        master = subprocess.Popen(
            [w.format(python=sys.executable, home=sys.prefix, fd=fd) for w in command.split()],
            cwd=Path(__file__).parent,
            env=os.environ | environment,
            pass_fds=[fd],
            start_new_session=True,
        )
    try:
        yield master, port
    finally:
        os.killpg(master.pid, signal.SIGKILL)
        master.wait()


def use_both_workers(cluster, port):
    """Sends concurrent requests until two workers use shared memory, and returns their ids."""
    workers = set()

    def request(key):
        with closing(HTTPConnection("127.0.0.1", port, timeout=2 * TIMEOUT_S)) as connection:
            connection.request("GET", key)
            response = connection.getresponse()
            assert response.status == 200
            pid, mapped = map(int, response.read().split())
        assert kv.get(key) == key.encode() * 4096
        return pid if mapped else None

    def both_served():
        workers.update(filter(None, pool.map(request, itertools.islice(KEYS, 16))))
        return len(workers) == 2

    with cluster.client() as kv, ThreadPoolExecutor(8) as pool:
        wait_for(both_served, "both workers serve")
    return workers


@pytest.mark.parametrize("call_at_import", ["", "yes"], ids=["unused", "used"])
@pytest.mark.parametrize("server", SERVERS)
def test_existing_and_respawned_workers_reconnect_to_a_restarted_node(
    cluster, server, call_at_import, tmp_path, capfd
):
    environment = {
        "P2PKV_ETCD__ENDPOINTS": ",".join(cluster.etcd.endpoints),
        "P2PKV_CLUSTER": cluster.name,
        "P2PKV_TIMEOUT_S": str(TIMEOUT_S),
        "CALL_AT_IMPORT": call_at_import,
        "HOME": str(tmp_path),  # gunicorn creates its control socket there.
    }
    with serving(SERVERS[server], environment) as (master, port):
        workers = use_both_workers(cluster, port)
        if server.startswith("uwsgi"):  # Its master has no thread that would unmap a dead node.
            assert "/dev/shm/p2pkv" not in Path(f"/proc/{master.pid}/maps").read_text()

        cluster["n0"].terminate()
        cluster["n0"].start()
        cluster.wait_settled()
        assert use_both_workers(cluster, port) == workers

        # Even without p2pkv, gunicorn 27 replaces no workers once gevent has patched its master.
        if not server.endswith("patched-first"):
            for worker in workers:
                os.kill(worker, signal.SIGKILL)
            wait_for(lambda: not any(map(psutil.pid_exists, workers)), "the workers have exited")
            use_both_workers(cluster, port)
    assert "Traceback" not in capfd.readouterr().err
