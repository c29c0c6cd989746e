"""Forks nodes and ``python -m p2pkv`` commands from a server that has already imported them.

The server forks twice while the caller adopts orphans. The command thus becomes the caller's child,
and ``Popen``'s pipes, signals and exit codes work as usual.

As a pytest plugin, this module does that for every ``Popen`` of such a command. Preloading hides
import errors, so the first use of each subcommand in a run starts a new interpreter.
"""

from __future__ import annotations

import atexit
import functools
import gc
import importlib
import inspect
import os
import pickle
import resource
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from pathlib import Path
from typing import NamedTuple

from process_tree import adopting_orphans, die_with_parent, pidfd_open

NODE = "p2pkv.commands.bare_node"
COMMANDS = "p2pkv", "p2pkv.cli"
PROGRAMS = ("moves.worker",)
"""These modules of the tests have a function ``main``, and are found through ``PYTHONPATH``."""
_PYTHON = sys.executable
_STARTUP_VARIABLES = ("PYTHON", "LD_", "LC_", "LANG", "OPENSSL_", "P2PKV_TEST_NATIVE")
"""These take effect before or during the imports."""
_UNSUPPORTED = "executable", "preexec_fn", "pass_fds", "shell", "uid", "gid", "gids"

_execute = subprocess.Popen._execute_child
_signature = inspect.signature(_execute)
_lock = threading.Lock()


class Launch(NamedTuple):
    argv: list[str]
    environ: dict[str, str]
    cwd: str
    new_session: bool
    umask: int
    open_files: tuple[int, int]


def _startup_variables(environ) -> dict[str, str]:
    return {name: environ[name] for name in environ if name.startswith(_STARTUP_VARIABLES)}


_ENVIRON = dict(os.environ)


@functools.cache
def _server(pid: int) -> socket.socket:
    """Starts the server of this process. It exits when its socket is closed."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        installation = Path(importlib.import_module("p2pkv").__file__).parents[1]
        process = subprocess.Popen(
            [_PYTHON, __file__, installation],
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            env=_ENVIRON,
            start_new_session=True,
        )

    @atexit.register
    def close() -> None:
        ours.close()
        if os.getpid() == pid:
            process.kill()
            process.wait()

    return ours


def _launch_of(given) -> Launch | None:
    """Translates the arguments of ``Popen._execute_child``, if the server can run that command."""
    if any(given[name] for name in _UNSUPPORTED) or not isinstance(given["args"], list | tuple):
        return None
    python, *words = map(os.fsdecode, given["args"])
    if words[:1] == ["-P"]:
        del words[0]
    elif given["cwd"]:  # It may hold another release.
        return None
    if python != _PYTHON or words[:1] != ["-m"] or words[1] not in (NODE, *COMMANDS, *PROGRAMS):
        return None
    environ = os.environ if given["env"] is None else given["env"]
    environ = {name: os.fspath(value) for name, value in environ.items()}
    # An engine changes these when it is imported. A node that needs others has a command prefix.
    if words[1] != NODE and _startup_variables(environ) != _startup_variables(_ENVIRON):
        return None
    if given["umask"] != -1 or given["process_group"] != -1:
        return None
    umask = int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)
    cwd, limit = os.path.abspath(given["cwd"] or "."), resource.getrlimit(resource.RLIMIT_NOFILE)
    return Launch(words[1:], environ, cwd, given["start_new_session"], umask, limit)


def _is_first_use(argv: list[str]) -> bool:
    if _used is None:
        return False
    try:
        (_used / ("-" + "".join(argv[1:2]).encode().hex())).mkdir()
    except FileExistsError:
        return False
    return True


def _execute_or_fork(process: subprocess.Popen, *arguments) -> None:
    given = _signature.bind(process, *arguments).arguments
    if (launch := _launch_of(given)) is None or _is_first_use(launch.argv):
        _execute(process, *arguments)
        return
    sys.audit("subprocess.Popen", _PYTHON, given["args"], given["cwd"], given["env"])
    pipes = [given[pipe + end] for pipe in ("p2c", "c2p", "err") for end in ("read", "write")]
    streams = [n if fd == -1 else fd for n, fd in enumerate((pipes[0], pipes[3], pipes[5]))]
    with _lock, adopting_orphans():
        server = _server(os.getpid())
        socket.send_fds(server, [pickle.dumps(tuple(launch))], streams)
        pid = server.recv(32)
    assert pid, "the fork server has exited"
    process.pid, process._child_created = int(pid), True
    process._close_pipe_fds(*pipes)


def install() -> None:
    subprocess.Popen._execute_child = _execute_or_fork


_used: Path | None = None
"""This folder, which the workers share, has an entry for each subcommand that was started."""


def pytest_configure(config) -> None:
    global _used
    _used = Path(tempfile.mkdtemp(prefix="p2pkv-commands-"))
    config.add_cleanup(functools.partial(shutil.rmtree, _used))
    install()
    _build_command_line_once()


def _build_command_line_once() -> None:
    """typer builds all subcommands at each invocation, which takes longer than most of them run."""
    import typer.testing

    typer.main.get_command = typer.testing._get_command = functools.cache(typer.main.get_command)


# -- the server


@functools.cache
def _preload_node() -> None:
    from p2pkv.config import NodeConfig, load

    for module in (NODE, "p2pkv.commands.serving", "uvloop"):
        importlib.import_module(module)
    load(NodeConfig, {"node_id": "n"}, environ={"P2PKV_CLUSTER": "c"})  # This resolves type hints.


@functools.cache
def _preload_commands() -> None:
    from typer.testing import CliRunner

    for module in ("__main__", "cli", "client", "commands.checks", "commands.hosts.joining"):
        importlib.import_module(f"p2pkv.{module}")
    _build_command_line_once()
    # typer imports its validators when it first parses an option.
    CliRunner().invoke(sys.modules["p2pkv.cli"].app, ["status", "--timeout=never"])


def _serve() -> None:
    gc.disable()
    sys.path[0] = sys.argv[1]
    _preload_node()
    caller = socket.socket(fileno=os.dup(0))
    while (message := socket.recv_fds(caller, 1 << 17, 3))[0]:
        launch, streams = Launch(*pickle.loads(message[0])), message[1]
        if launch.argv[0] in PROGRAMS:
            importlib.import_module(launch.argv[0])
        elif launch.argv[0] != NODE:
            _preload_commands()
        gc.freeze()
        if os.fork() == 0:
            intermediate = pidfd_open(os.getpid())
            if os.fork():
                os._exit(0)
            select.select([intermediate], [], [])  # At its exit, the caller adopts this process.
            os.close(intermediate)
            _become(launch, streams)
            with caller:
                caller.send(b"%d" % os.getpid())
            _run_and_exit(launch.argv[0])
        os.wait()
        for fd in streams:
            os.close(fd)
    os._exit(0)


def _become(launch: Launch, streams: list[int]) -> None:
    for number, fd in enumerate(streams):
        os.dup2(fd, number)
        os.close(fd)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    if launch.new_session:
        os.setsid()
    die_with_parent()
    os.chdir(launch.cwd)
    os.umask(launch.umask)
    resource.setrlimit(resource.RLIMIT_NOFILE, launch.open_files)
    os.environ.clear()
    os.environ.update(launch.environ)
    sys.argv[:], sys.orig_argv[:] = launch.argv, [_PYTHON, "-m", *launch.argv]
    gc.enable()


def _run_and_exit(module: str) -> None:
    """A command exits as usual. A node skips the interpreter's teardown, which is slow."""
    if module != NODE:
        sys.exit(sys.modules[module if module in PROGRAMS else "p2pkv.__main__"].main())
    code = 1
    try:
        sys.modules[NODE].main(as_json=True)
    except SystemExit as e:
        code = e.code
    except BaseException:
        traceback.print_exc()
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    _serve()
