"""Builds the native library from all C files below this directory, except those for UCX.

    python p2pkv/_native/_build.py [FLAVOUR]

This command builds in place, recompiles only what has changed, and treats warnings as errors. A
process loads the flavour (build variant) named by ``P2PKV_TEST_NATIVE``, by default ``release``.

This file imports nothing from p2pkv, which cannot be imported before the library is built.
"""

from __future__ import annotations

import hashlib
import importlib.util
import io
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = HERE.parent.parent / "build" / "native"

FLAGS = ["-std=c11", "-D_GNU_SOURCE", "-pthread", "-fPIC", "-fvisibility=hidden"]
STRICT = ["-Wall", "-Wextra", "-Werror", "-Wno-unused-parameter", "-Wno-missing-field-initializers"]
CHECKED = ["-O1", "-g", "-fno-omit-frame-pointer", "-fno-sanitize-recover=all"]
FLAVOURS = {
    "release": ["-O3", "-g1", "-fno-semantic-interposition"],
    "mutants": ["-O1", "-g", "-DP2PKV_MUTANTS"],
    "asan": [*CHECKED, "-fsanitize=address,undefined"],
    "tsan": [*CHECKED, "-fsanitize=thread", "-Wno-tsan"],
    "fuzz": [*CHECKED, "-fsanitize=fuzzer,address,undefined"],  # programs only, by clang
}
NO_COMPILER = (
    "p2pkv needs a C compiler: apt-get install gcc libc6-dev (Red Hat: dnf install gcc), "
    "or unset CC and pip install ziglang."
)


def library_name(flavour: str = "release") -> str:
    """Returns the file name of a flavour's library."""
    return f"libp2pkv.{flavour}.so"


def files(pattern: str) -> list[Path]:
    """Returns the library's source files whose names match ``pattern``."""
    return sorted(path for path in HERE.rglob(pattern) if not path.name.startswith(("ucx", ".")))


def source_digest() -> str:
    """Returns a digest of all sources. The library embeds the digest it was built from."""
    return _digest(path.read_bytes() for path in files("*.[ch]"))


def system_compiler() -> list[str] | None:
    """Returns the command in ``CC`` if that is set, else the machine's compiler, else None."""
    if named := os.environ.get("CC"):
        return shlex.split(named)
    return next(([name] for name in ("cc", "gcc", "clang") if shutil.which(name)), None)


def compiler() -> list[str]:
    """Returns the system's compiler, or else Zig's from PyPI. Exits if there is neither."""
    command = system_compiler()
    if command is None and importlib.util.find_spec("ziglang"):
        # Zig would otherwise target this CPU, but a wheel must run on others too.
        command = [sys.executable, "-m", "ziglang", "cc", "-mcpu=baseline"]
    if not command or not shutil.which(command[0]):
        raise SystemExit(NO_COMPILER)
    return command


class Build:
    """Builds one flavour.

    Object files are kept below ``cache``, named by a digest of their inputs.
    """

    def __init__(self, flavour: str, cache: Path = CACHE, flags: Sequence[str] = STRICT) -> None:
        self._command = [*compiler(), *FLAGS, *FLAVOURS[flavour], *flags]
        self._cache = cache / flavour
        self._cache.mkdir(parents=True, exist_ok=True)

    def library(self, target: Path) -> None:
        """Builds the shared library."""
        description = self._cache / "description.c"
        description.write_text(_description(), encoding="utf-8")
        objects = self._objects([*files("*.c"), description])
        self._make(target, "-shared", "-Wl,-Bsymbolic", *objects)

    def program(self, source: Path) -> Path:
        """Builds a C test or fuzzer as an executable, and returns its path.

        It is linked statically against the library's C files that do not depend on Python."""
        plain = [path for path in files("*.c") if HERE / "python_abi.h" not in _with_headers(path)]
        main, *objects = self._objects([source.resolve(), *plain])
        target, archive = self._cache / source.stem, self._cache / f"{source.stem}.a"
        archive.unlink(missing_ok=True)
        subprocess.run(["ar", "rcs", archive, *objects], check=True)
        self._make(target, main, archive)
        return target

    def _objects(self, sources: Sequence[Path]) -> list[Path]:
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            return list(pool.map(self._object, sources))

    def _object(self, source: Path) -> Path:
        inputs = [path.read_bytes() for path in _with_headers(source)]
        digest = _digest([shlex.join(self._command).encode(), *inputs])
        target = self._cache / f"{source.stem}.{digest}.o"
        if not target.exists():
            self._make(target, "-c", "-iquote", HERE, source)
        return target

    def _make(self, target: Path, *arguments: str | Path) -> None:
        """Runs the compiler and renames its output to ``target``.

        Because of the rename, no process sees a partial file, and one that has loaded the old file
        keeps it.
        """
        unfinished = target.with_name(f".{os.getpid()}.{target.name}")
        if subprocess.run([*self._command, *arguments, "-o", unfinished]).returncode:
            raise SystemExit(f"the C compiler ({self._command[0]}) could not build {target.name}")
        unfinished.replace(target)


def _digest(parts: Iterable[bytes]) -> str:
    return hashlib.sha256(b"\0".join(parts)).hexdigest()[:16]


def _with_headers(source: Path) -> list[Path]:
    """Returns ``source`` and all headers of p2pkv that it includes, directly or indirectly."""
    found = [source]
    for path in found:
        for name in re.findall(r'#\s*include "(.+?)"', path.read_text(encoding="utf-8")):
            for header in ((path.parent / name).resolve(), (HERE / name).resolve()):
                if header.exists() and header not in found:
                    found.append(header)
    return found


def _description() -> str:
    """Returns C source that defines the digest of the sources and the cffi declarations."""
    strings = {"p2pkv_fingerprint": source_digest(), "p2pkv_declarations": _declarations()}
    return '#include "native.h"\n' + "".join(
        f'P2PKV_EXPORT const char *{name} = "{_escaped(text)}";\n' for name, text in strings.items()
    )


def _escaped(text: str) -> str:
    return "".join(f"\\{byte:03o}" for byte in text.encode())


def _declarations() -> str:
    """Returns all ``*api.h`` as the source of a cffi module, so that no import has to parse C."""
    from cffi import FFI

    apis = files("*api.h")
    ffi = FFI()
    # A header must be declared before the headers that include it.
    for api in sorted(apis, key=lambda api: len(_with_headers(api))):
        ffi.cdef(re.sub(r"(?m)^#.*|P2PKV_EXPORT", "", api.read_text(encoding="utf-8")))
    ffi.set_source("declarations", None)
    module = io.StringIO()
    with redirect_stdout(None):
        ffi.emit_python_code(module)
    return module.getvalue()


def main() -> None:
    """Runs the command line."""
    import argparse

    parser = argparse.ArgumentParser(description="Build p2pkv's native library in place.")
    parser.add_argument("flavour", nargs="?", default="release", choices=FLAVOURS)
    parser.add_argument("--program", type=Path, help="build this C file instead; prints its path")
    options = parser.parse_args()
    build = Build(options.flavour)
    if options.program:
        print(build.program(options.program))
    else:
        build.library(HERE / library_name(options.flavour))


if __name__ == "__main__":
    main()
