"""A client works in other processes, whether it gets there by a fork or in a pickle."""

import pickle
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor

import pytest
from clusters import Cluster
from keyside import NEW, key_file

from p2pkv import AsyncClient, Client, ClosedClient, ConfigError, EtcdConfig, NodeConfig, P2PKVError
from p2pkv.embedded_clients import client_config_of
from p2pkv.host import grpc_use, helper_process

PRELUDE = """
import asyncio, ctypes, gc, multiprocessing, os, pickle, sys
import p2pkv

def connect(kind=p2pkv.Client, **changes):
    return kind(**SETTINGS | changes)

def in_child(work, fork=os.fork):
    if not (child := fork()):
        work()
        gc.collect()
        sys.exit()  # Unlike os._exit, this runs the finalizers of the parent's objects.
    assert os.waitpid(child, 0)[1] == 0

def forbid_grpc():
    from p2pkv.host import grpc_use
    grpc_use.begin = lambda _: os.abort()

def raises(error, call, *arguments):
    try:
        call(*arguments)
    except error as e:
        return str(e)
    raise AssertionError(f"no {error}")
"""


@pytest.fixture(scope="module")
def cluster(etcd, tmp_path_factory):
    key = key_file(tmp_path_factory.mktemp("keys") / "key", NEW)
    with Cluster(2, etcd=etcd, key_file=key) as cluster:
        cluster.tenant = str(cluster.add_tenant("team"))
        yield cluster


@pytest.fixture
def run(cluster, tmp_path):
    """Runs a program in a new interpreter, as a tenant."""

    def run(program):
        settings = {"etcd_endpoints": cluster.etcd.endpoints, "key_file": cluster.tenant}
        script = tmp_path / "program.py"
        script.write_text(
            f"SETTINGS = {settings | {'timeout': 60}}{PRELUDE}{textwrap.dedent(program)}"
        )
        done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=240)
        assert done.returncode == 0, done.stderr
        assert "Traceback" not in done.stderr

    return run


@pytest.mark.long_unless("auto")
@pytest.mark.parametrize("path", ["auto", "tcp"])
def test_children_reconnect_and_leave_the_parents_connections_alone(run, path):
    run(f"""
        kv, pool = connect(path={path!r}, lanes=2), bytearray(256 << 10)
        place, keys = (kv.register_buffer(pool), len(pool)), list("abcdefgh")

        def write(byte):
            pool[:] = byte * len(pool)
            for key in keys * 3:
                assert kv.put(key, place) == 1

        def connections():
            (channel,) = kv._driver._channels.things
            return [peer.connection for peer in channel.peers.values() if peer.connection]

        def child():
            forbid_grpc()
            sys.modules["subprocess"].Popen = None  # The known nodes make etcd unnecessary.
            in_child(lambda: write(b"3"))  # This grandchild's parent has not reconnected.
            assert kv.get("a") == b"3" * len(pool)
            write(b"4")
            kv.close()

        in_child(lambda: write(b"1"))  # As under gunicorn --preload, no call came before.
        assert kv.get("a") == b"1" * len(pool)
        write(b"2")
        before = connections()
        in_child(child)
        in_child(kv.close)
        assert kv.batch_get(keys) == [b"4" * len(pool)] * len(keys)
        write(b"5")
        assert connections() == before != []
        kv.close()
        in_child(lambda: raises(p2pkv.ClosedClient, kv.get, "a"))
    """)


def test_an_async_client_moves_to_the_childs_event_loop(run):
    run("""
        kv = connect(p2pkv.AsyncClient, path="tcp")

        async def write(value):
            assert await asyncio.gather(*[kv.put(str(i), value) for i in range(50)]) == [1] * 50

        def child():
            asyncio.run(write(b"child"))
            asyncio.run(kv.close())
            gc.collect()

        async def main():
            await write(b"parent")
            while not all(before := list(map(kv._driver.connection_to, kv.router.table.members))):
                await write(b"parent")
            worker = multiprocessing.get_context("fork").Process(target=child)
            worker.start()
            worker.join()
            assert await kv.get("7") == b"child"
            await write(b"parent")
            assert all(connection.ready for connection in before)

        asyncio.run(main())
    """)


def test_a_child_that_knows_no_node_does_not_use_its_parents_grpc(run):
    run("""
        unused = connect(etcd_endpoints=SETTINGS["etcd_endpoints"] * 2)
        connect().exists("k")

        def child():
            forbid_grpc()
            for kv in unused, pickle.loads(pickle.dumps(unused)):
                assert kv.put("k", b"v") == 1

        in_child(child)
    """)


def test_a_child_does_not_use_grpc_if_the_parents_own_code_has(run):
    run("""
        os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
        import grpc

        grpc.insecure_channel(SETTINGS["etcd_endpoints"][0].removeprefix("http://")).close()
        forbid_grpc()
        in_child(lambda: asyncio.run(connect(p2pkv.AsyncClient).put("k", b"v")))
    """)


def test_old_and_new_workers_find_a_node_that_restarted_on_another_port(etcd):
    program = """
        kv = connect()
        kv.put("k", b"parent")
        forbid_grpc()

        def old_worker():
            kv.get("k")
            input("ready\\n")
            kv.get("k")
            assert kv.put("k", b"old worker") == 1

        in_child(old_worker)
        in_child(lambda: print(kv.get("k")))
    """
    with Cluster(1, etcd=etcd) as cluster:
        settings = {"etcd_endpoints": etcd.endpoints, "cluster": cluster.name, "timeout": 60}
        command = [
            sys.executable,
            "-c",
            f"SETTINGS = {settings}{PRELUDE}{textwrap.dedent(program)}",
        ]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
            assert parent.stdout.readline() == b"ready\n"
            cluster["n0"].terminate()
            cluster["n0"].start()
            cluster.wait_settled()
            assert parent.communicate(b"\n")[0] == b"b'old worker'\n"


def test_errors_of_the_discovery_subprocess_name_their_cause(cluster, monkeypatch, tmp_path):
    monkeypatch.setattr(grpc_use, "is_safe", lambda: False)
    endpoint = cluster.etcd.endpoints[0].replace("http:", "https:")
    etcd = EtcdConfig(endpoints=(endpoint,), ca_file=str(tmp_path / "missing.pem"))
    with Client(etcd=etcd, timeout=60) as kv, pytest.raises(ConfigError, match=r"missing\.pem"):
        kv.get("k")
    monkeypatch.setattr(helper_process, "_interpreter", lambda: str(tmp_path / "python"))
    with Client(endpoint) as kv, pytest.raises(P2PKVError, match=r"subprocess.*seeds"):
        kv.get("k")


def test_a_client_works_in_a_child_that_c_code_forked(run):
    run("""
        # Like uWSGI's master, this process forks without telling Python.
        import threading, types
        sys.modules["uwsgi"] = types.SimpleNamespace(masterpid=lambda pid=os.getpid(): pid)
        kv, async_kv = connect(), connect(p2pkv.AsyncClient)

        def child():
            kv.put("c", b"v")
            assert asyncio.run(async_kv.get("c")) == b"v"
            os._exit(kv._config.path != "auto")

        for _ in range(2):
            in_child(child, ctypes.PyDLL(None).fork)
            assert kv.delete("c")
            assert "p2pkv-upkeep" not in str(threading.enumerate())
    """)


def test_gevent_may_patch_a_worker_after_the_fork(run):
    pytest.importorskip("gevent")
    run("""
        kv = connect(connections_max=1)  # Greenlets then wait for each other's connection.

        def child():
            import gevent.monkey, signal

            signal.alarm(120)
            gevent.monkey.patch_all()
            puts = [gevent.spawn(kv.put, str(i), b"v") for i in range(4)]
            assert [put.get() for put in puts] == [1] * 4
            kv.close()

        in_child(child)
    """)


def test_a_program_that_gevent_patched_first_encrypts(cluster):
    pytest.importorskip("gevent")
    settings = {"seeds": cluster.endpoint("n0"), "key_file": cluster.tenant, "timeout": 60}
    program = f"""
import gevent.monkey
gevent.monkey.patch_all()
import p2pkv

with p2pkv.Client(**{settings}) as kv:
    assert kv.put("patched", value := bytes(range(256)) * 40_000)
    assert kv.get("patched") == value
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=240)


def test_a_second_fork_leaves_a_daemons_files_alone(run):
    run("""
        import tempfile

        kv = connect()
        for key in "abcdefgh":
            kv.put(key, b"v")

        def daemon():
            os.closerange(3, 1024)
            logs = [tempfile.TemporaryFile() for _ in range(100)]
            files = [log.fileno() for log in logs]
            in_child(lambda: os._exit(not all(os.write(file, b"line") for file in files)))
            os._exit(any(os.pread(file, 4, 0) != b"line" for file in files))

        in_child(daemon)
    """)


def test_relative_paths_survive_a_change_of_directory(run):
    run("""
        directory, name = os.path.split(SETTINGS["key_file"])
        os.chdir(directory)
        kv, with_tls = connect(key_file=name), connect(**{"etcd.ca_file": "ca.pem"})
        os.chdir("/")
        assert pickle.loads(pickle.dumps(kv)).put("k", b"v") == 1
        in_child(lambda: kv.put("k", b"v"))
        assert os.path.samefile(os.path.dirname(with_tls._config.etcd.ca_file), directory)
    """)


def test_a_pickled_client_of_a_node_without_rdma_uses_none(cluster):
    config = client_config_of(NodeConfig(node_id="n", ucx="off"), cluster.endpoint("n0"), "", 1)
    with Client.from_config(config) as kv, pickle.loads(pickle.dumps(kv)) as copy:
        assert copy._config.ucx == "off"


@pytest.mark.long
def test_a_client_is_an_argument_for_a_process_pool(run):
    run("""
        if __name__ == "__main__":
            kv = connect()
            for method in "fork", "spawn":
                kv.put("pool", method.encode())
                with multiprocessing.get_context(method).Pool(1) as pool:
                    assert pool.map(kv.get, ["pool"] * 2) == [method.encode()] * 2
    """)


@pytest.mark.long
def test_a_dataset_with_a_client_works_in_a_data_loader(run):
    pytest.importorskip("torch")
    run("""
        import torch

        class Rows(torch.utils.data.Dataset):
            def __init__(self, kv):
                self.kv = kv

            def __getitem__(self, row):
                return self.kv.get_tensor(f"row/{row}", framework="torch")

        if __name__ == "__main__":
            kv, table = connect(), torch.rand(8, 5)
            kv.batch_put_tensor({f"row/{i}": row for i, row in enumerate(table)})
            for method in "fork", "spawn":
                loader = torch.utils.data.DataLoader(
                    Rows(kv), 2, sampler=range(8), num_workers=2, multiprocessing_context=method
                )
                assert torch.equal(torch.cat(list(loader)), table)
    """)


def test_an_unpickled_client_has_the_same_settings_and_opens_once_for_all_threads(cluster):
    with cluster.client(key_file=cluster.tenant, near_cache_bytes=4096, path="tcp") as kv:
        kv.put("pickled", b"v")
        with pickle.loads(pickle.dumps(kv)) as copy, ThreadPoolExecutor(4) as pool:
            seen = set(pool.map(lambda _: (copy._driver, copy.get("pickled")), range(4)))
            assert seen == {(copy._driver, b"v")}
            assert (copy._config, copy.router.near is None) == (kv._config, False)
        assert kv.get("pickled") == b"v"
    with pytest.raises(ClosedClient):
        pickle.loads(pickle.dumps(kv)).get("pickled")


@pytest.mark.parametrize("source", ["P2PKV_ETCD__PASSWORD", "settings.toml"])
def test_a_pickle_names_the_source_of_a_password(etcd, monkeypatch, tmp_path, source):
    file = tmp_path / "settings.toml"
    file.write_text('etcd.user = "me"\netcd.password = "hunter2"')
    if source == file.name:
        monkeypatch.setenv("P2PKV_CONFIG", file.name)
        monkeypatch.chdir(tmp_path)
    else:
        monkeypatch.setenv(source, "hunter2")
    with Client(etcd.endpoints, **{"etcd.user": "me@example"}) as kv:
        monkeypatch.chdir("/")
        pickled = pickle.dumps(kv)
    assert b"hunter2" not in pickled
    with pickle.loads(pickle.dumps(pickle.loads(pickled))) as copy:
        assert copy._config.etcd.password == "hunter2"
    monkeypatch.delenv(source, raising=False)
    file.write_text('etcd.user = "me"')
    with pickle.loads(pickled) as copy, pytest.raises(ConfigError, match=source):
        copy.get("k")


@pytest.mark.parametrize(
    ("field", "secret"),
    [("password", "hunter2"), ("user", "me:hunter2"), ("key_file", "PRIVATE KEY hunter2")],
)
async def test_a_secret_in_an_argument_prevents_pickling(etcd, field, secret):
    async with AsyncClient(etcd=EtcdConfig(endpoints=etcd.endpoints, **{field: secret})) as kv:
        with pytest.raises(TypeError, match=f"P2PKV_ETCD__{field.upper()}") as caught:
            pickle.dumps(kv)
    assert "hunter2" not in str(caught.value)


def test_exited_workers_neither_lock_out_new_ones_nor_displace_a_live_client(etcd):
    program = """
        kv = connect()
        for _ in range(3):
            kv.put("k", b"v")
        peer = kv._driver._channels.things[0].peers[kv.router.table.members[0]]
        peer.close_link()  # An idle client keeps only its data connection.
        connection = peer.connection
        for _ in range(20):
            in_child(lambda: os._exit(kv.put("k", b"v") - 1))
        kv.put("k", b"v")
        assert peer.connection is connection is not None
    """
    with Cluster(1, etcd=etcd, sessions_max=6) as cluster:
        settings = {"seeds": cluster.endpoint("n0"), "cluster": cluster.name, "timeout": 60}
        program = f"SETTINGS = {settings}{PRELUDE}{textwrap.dedent(program)}"
        subprocess.run([sys.executable, "-c", program], check=True)
