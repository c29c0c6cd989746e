"""The build of the native library, its loading, and our declarations of Python's ABI."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from p2pkv._native import _build

pytestmark = pytest.mark.skipif(not _build.system_compiler(), reason="there is no C compiler")

ANSWER = """
#include "native.h"
#include "outer.h"
#include "python_abi.h"
P2PKV_EXPORT PyObject *answer(PyObject *self, PyObject *const *args, Py_ssize_t count) {
#ifdef P2PKV_MUTANTS
    count = -count;
#endif
    return PyLong_FromSsize_t(BASE + count);
}
"""


@pytest.fixture
def native(tmp_path):
    """The real build and loader around a small library."""
    native = tmp_path / "p2pkv" / "_native"
    (native / "part").mkdir(parents=True)
    (native.parent / "__init__.py").touch()
    for name in ("_build.py", "library.py", "python_abi.h", "python_builtin.c"):
        shutil.copy(_build.HERE / name, native)
    (native / "native.h").write_text('#define P2PKV_EXPORT __attribute__((visibility("default")))')
    (native / "part/answer.c").write_text(ANSWER)
    (native / "part/outer.h").write_text('#include "inner.h"')
    (native / "inner.h").write_text("enum { BASE = 40 };")
    return native


def build(native, *flavour):
    subprocess.run([sys.executable, native / "_build.py", *flavour], check=True)


def answer(native, flavour=""):
    """What a program prints that calls the library, or its errors if it fails."""
    program = "from p2pkv._native.library import builtin; print(builtin('answer')(None, None))"
    command, environ = [sys.executable, "-c", program], os.environ | {"P2PKV_TEST_NATIVE": flavour}
    environ.pop("PYTHONPATH", None)  # The loader would find the real library there.
    ran = subprocess.run(command, cwd=native.parents[1], env=environ, capture_output=True)
    return (ran.stderr if ran.returncode else ran.stdout).decode().strip()


@pytest.mark.processes
def test_a_changed_header_is_noticed_and_only_its_users_are_compiled(native, tmp_path):
    build(native)
    assert answer(native) == "42"
    (native / "inner.h").write_text("enum { BASE = 50 };")
    assert re.search(r"built from other sources.*_build\.py", answer(native))
    (untouched,) = tmp_path.rglob("python_builtin.*.o")
    compiled = untouched.stat().st_mtime_ns
    build(native)
    assert answer(native) == "52"
    assert [o.stat().st_mtime_ns for o in tmp_path.rglob("python_builtin.*.o")] == [compiled]


@pytest.mark.processes
def test_a_build_flavour_is_loaded_only_when_selected(native):
    build(native, "mutants")
    assert answer(native, "mutants") == "38"
    assert re.search(r"cannot load.*_build\.py release", answer(native))


@pytest.mark.processes
def test_our_declarations_are_those_of_pythons_stable_abi():
    include = Path(sysconfig.get_path("include"))
    if sys.version_info[:2] != (3, 11) or not (include / "Python.h").exists():
        pytest.skip("needs the headers of Python 3.11, whose ABI is the one declared")
    _, layouts, exports, _ = re.split(r"/\* -- .*", (_build.HERE / "python_abi.h").read_text())
    lines = ["#define Py_LIMITED_API 0x030b0000", "#define PY_SSIZE_T_CLEAN"]
    lines += ["#include <Python.h>", "#include <stddef.h>", "#undef PyCFunction_NewEx"]
    # Python.h must know each function already, and C refuses a second declaration that differs.
    lines += [f"void *has_{name} = {name};" for name in re.findall(r"(_?Py\w+)\(", exports)]
    lines.append(exports)
    equal = re.findall(r"(\w+) = ([^,}]+)", layouts)
    for body, name in re.findall(r"typedef struct \{(.*?)\} (\w+);", layouts, re.S):
        lines.append(f"typedef struct {{{body}}} our_{name};")
        equal.append((f"sizeof({name})", f"sizeof(our_{name})"))
        fields = re.findall(r"(\w+)[,;]", body)
        equal += [(f"offsetof({name}, {f})", f"offsetof(our_{name}, {f})") for f in fields]
    lines += [f'_Static_assert(({theirs}) == ({ours}), "{theirs}");' for theirs, ours in equal]
    command = [*_build.compiler(), "-fsyntax-only", f"-I{include}", "-xc", "-"]
    subprocess.run(command, input="\n".join(lines), text=True, check=True)


def test_every_declared_function_is_in_the_library():
    """vLLM looks at all attributes of the loaded modules, and would end at a missing one."""
    from p2pkv._native.library import lib

    assert "p2pkv_disk_find" in vars(lib)
