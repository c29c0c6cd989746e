"""Builds the optional extension ``p2pkv._native._ucx``. It needs UCX 1.12+ and Python headers.

If ``P2PKV_UCX_PREFIX`` is set, it must name the directory that has ``include/ucp``. Otherwise the
UCX headers are searched for by ``pkg-config ucx``, in the compiler's default paths, and in the
wheel ``libucx-cu12`` or ``libucx-cu13`` of this environment. Only headers are needed: libucp itself
is found at run time, by ``p2pkv.transport.rdma.ucx_library``.

The package build includes the extension if it finds the headers. If they are installed later,
``python -m p2pkv._native.build_ucx`` builds the extension in place. This module calls the compiler
directly, because compiling through cffi needs setuptools, which environments of Python 3.12 and
later lack by default.
"""

from __future__ import annotations

import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

from cffi import FFI

HERE = Path(__file__).resolve().parent
FILE_NAME = "_ucx.abi3.so"
"""The code that cffi generates uses only the stable ABI, so one build serves every Python."""
FLAGS = ["-std=c11", "-D_GNU_SOURCE", "-O2", "-fPIC", "-fvisibility=hidden", "-pthread"]
# The code that cffi generates has unused parameters and incomplete initializers, so those two
# warnings are disabled.
STRICT = [
    *("-g", "-Wall", "-Wextra", "-Werror"),
    *("-Wno-unused-parameter", "-Wno-missing-field-initializers"),
]
DEBUG = os.environ.get("P2PKV_NATIVE_DEBUG", "") not in ("", "0")
PROBE = """
#include <ucp/api/ucp.h>
#if UCP_API_VERSION < UCP_VERSION(1, 12)
#error "UCX 1.12 or later is needed"
#endif
"""


class CannotBuild(Exception):
    """Headers are missing, or the compiler has failed."""


def build(compiler: Sequence[str], target: Path, verbose: bool = False) -> None:
    """Builds the extension as the file ``target``. Raises CannotBuild."""
    command = [*compiler, *FLAGS]
    if DEBUG:
        command += STRICT
    command += shlex.split(os.environ.get("CFLAGS", ""))
    command += [*_ucx_headers(compiler), *_python_headers(compiler), "-iquote", str(HERE)]
    ffi = FFI()
    ffi.cdef((HERE / "rdma/ucx_api.h").read_text(encoding="utf-8"))
    ffi.set_source("p2pkv._native._ucx", '#include "rdma/ucx.h"')
    # The result is renamed, so that a process that has loaded the old file keeps it.
    unfinished = target.with_name(f".{os.getpid()}.{target.name}")
    with tempfile.TemporaryDirectory() as scratch:
        bindings = Path(scratch, "_ucx.c")
        with redirect_stdout(None):
            ffi.emit_c_code(str(bindings))
        sources = [bindings, *sorted(HERE.glob("rdma/ucx*.c"))]
        command += ["-shared", *map(str, sources), "-ldl", "-o", str(unfinished)]
        if verbose:
            print(shlex.join(command), flush=True)
        if subprocess.run(command).returncode:
            raise CannotBuild(f"the C compiler ({compiler[0]}) could not build {target.name}")
    unfinished.replace(target)


def _ucx_headers(compiler: Sequence[str]) -> list[str]:
    """Returns the flags with which the compiler finds usable headers of UCX."""
    if prefix := os.environ.get("P2PKV_UCX_PREFIX"):
        flags = ["-isystem", str(Path(prefix, "include"))]
        if not _compiles([*compiler, *flags], PROBE):
            # Unlike CannotBuild, SystemExit also aborts the package's installation. That is
            # intended, because a user who sets the variable wants the extension.
            raise SystemExit(f"P2PKV_UCX_PREFIX = {prefix!r}: no headers of UCX 1.12 or later")
        return flags
    for directory in (*_from_pkg_config(), "", *_from_wheels()):
        flags = ["-isystem", directory] if directory else []
        if _compiles([*compiler, *flags], PROBE):
            return flags
    raise CannotBuild(
        "no headers of UCX 1.12 or later: install libucx-dev (Debian), ucx-devel (Red Hat) or "
        "the wheel libucx-cu12, or set P2PKV_UCX_PREFIX"
    )


def _python_headers(compiler: Sequence[str]) -> list[str]:
    """Returns the flags with which the compiler finds the headers of this Python."""
    flags = [f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude")]
    if not _compiles([*compiler, *flags], "#include <Python.h>"):
        raise CannotBuild(
            "no headers of Python: install python3-dev (Debian) or python3-devel (Red Hat)"
        )
    return flags


def _compiles(command: Sequence[str], source: str) -> bool:
    # Zig's compiler fails with -fsyntax-only, so this creates an object file.
    with tempfile.TemporaryDirectory() as scratch:
        probe = Path(scratch, "probe.c")
        probe.write_text(f"{source}\n", encoding="utf-8")
        arguments = ["-c", str(probe), "-o", str(probe.with_suffix(".o"))]
        return subprocess.run([*command, *arguments], capture_output=True).returncode == 0


def _from_pkg_config() -> list[str]:
    tool = shutil.which("pkg-config")
    if tool is None:
        return []
    command = [tool, "--variable=includedir", "ucx"]
    return subprocess.run(command, capture_output=True, text=True, timeout=60).stdout.splitlines()


def _from_wheels() -> list[str]:
    found = importlib.util.find_spec("libucx")
    places = list(found.submodule_search_locations or ()) if found else []
    # pip's build isolation hides the installed packages from find_spec, so site-packages is also
    # searched directly.
    places.append(os.path.join(sysconfig.get_path("platlib"), "libucx"))
    return [os.path.join(place, "include") for place in places if os.path.isdir(place)]


def main() -> None:
    """Builds the extension in place."""
    from p2pkv._native import _build  # setup.py runs this file before p2pkv can be imported.

    target = HERE / FILE_NAME
    try:
        build(_build.compiler(), target, verbose="-v" in sys.argv)
    except CannotBuild as e:
        raise SystemExit(str(e)) from None
    # An older build with another suffix would be imported instead of the new one.
    for old in HERE.glob("_ucx.*.so"):
        if old != target:
            old.unlink()
    print(target)


if __name__ == "__main__":
    main()
