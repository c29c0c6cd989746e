"""Loads the native library, and binds its functions by name.

- ``lib.NAME``, by cffi: declared in a ``*api.h``; plain C, called without the GIL.
- ``function``: keeps the GIL, and takes and returns Python objects.
- ``builtin``: the same for hot calls, with arguments that the C function converts itself.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from p2pkv._native import _build

FLAVOUR: Final = os.environ.get("P2PKV_TEST_NATIVE") or "release"
_IN_CHECKOUT: Final = (_build.HERE / "native.h").exists()


def _find() -> str:
    """After ``pip install .``, Python run in the checkout imports the sources, which have no
    library beside them. The installed one serves if it was built from these."""
    folders = [_build.HERE, *(Path(place, "p2pkv", "_native") for place in sys.path)]
    files = [folder / _build.library_name(FLAVOUR) for folder in folders]
    return str(next(filter(os.path.exists, files), files[0]) if _IN_CHECKOUT else files[0])


PATH: Final = _find()


def _load() -> ctypes.PyDLL:
    if "t" in sys.abiflags:
        raise ImportError("p2pkv needs a Python with the GIL, and this one is free-threaded")
    rebuild = f"Run: {sys.executable} {_build.__file__} {FLAVOUR}"
    try:
        library = ctypes.PyDLL(PATH)
    except OSError as e:
        way_out = rebuild if _IN_CHECKOUT else "Install p2pkv again."
        raise ImportError(f"p2pkv cannot load its native library: {e}. {way_out}") from None
    if _IN_CHECKOUT and _string(library, "p2pkv_fingerprint") != _build.fingerprint():
        raise ImportError(f"p2pkv's native library was built from other sources. {rebuild}")
    return library


def _string(library: ctypes.PyDLL, name: str) -> str:
    return (ctypes.c_char_p.in_dll(library, name).value or b"").decode()


def _declarations(library: ctypes.PyDLL) -> Any:
    """They travel inside the library, so that the two cannot disagree."""
    module: dict[str, Any] = {}
    exec(_string(library, "p2pkv_declarations"), module)
    return module["ffi"]


_library: Final = _load()
ffi: Final = _declarations(_library)
lib: Final = ffi.dlopen(PATH)


def function(name: str, *argtypes: type) -> Callable[..., Any]:
    """``P2PKV_EXPORT PyObject *name(...)``, with arguments of these types of ctypes."""
    return ctypes.PYFUNCTYPE(ctypes.py_object, *argtypes)((name, _library))


def builtin(name: str) -> Callable[..., Any]:
    """``P2PKV_EXPORT PyObject *name(PyObject *self, PyObject *const *args, Py_ssize_t count)``."""
    make = function("p2pkv_builtin", ctypes.c_char_p, ctypes.c_void_p)
    made: Callable[..., Any] = make(name.encode(), _library[name])
    return made
