"""Loads the native library, and binds its functions by name.

There are three ways to call C:

- Plain C is declared in a ``*api.h`` and called as ``lib.NAME``, through cffi and without the GIL.
- Calls under the store's lock are built-ins that take and return MessagePack. See
  ``store/binding.h``.
- Calls that pass buffers or Python objects are built-ins that convert their arguments by hand.

A *built-in* is a C function that Python calls directly, with the GIL held. ``builtin`` binds both
kinds. ctypes only loads the library and creates the built-ins.
"""

from __future__ import annotations

import ctypes
import os
import sys
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from p2pkv._native import _build

FLAVOUR: Final = os.environ.get("P2PKV_TEST_NATIVE") or "release"
_IN_CHECKOUT: Final = (_build.HERE / "native.h").exists()


def _find() -> str:
    """Returns the path of the library.

    After ``pip install .``, a Python that runs in the checkout imports the sources, which have no
    library beside them. It then uses the installed library, if that was built from these sources.
    """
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
        remedy = rebuild if _IN_CHECKOUT else "Install p2pkv again."
        raise ImportError(f"p2pkv cannot load its native library: {e}. {remedy}") from None
    if _IN_CHECKOUT and _string(library, "p2pkv_fingerprint") != _build.source_digest():
        raise ImportError(f"p2pkv's native library was built from other sources. {rebuild}")
    return library


def _string(library: ctypes.PyDLL, name: str) -> str:
    return (ctypes.c_char_p.in_dll(library, name).value or b"").decode()


def _declarations(library: ctypes.PyDLL) -> Any:
    """Returns cffi's declarations. The library carries them, so the two cannot disagree."""
    module: dict[str, Any] = {}
    exec(_string(library, "p2pkv_declarations"), module)
    return module["ffi"]


_library: Final = _load()
ffi: Final = _declarations(_library)
lib: Final = ffi.dlopen(PATH)


_make_builtin: Final = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_void_p)(
    ("p2pkv_builtin", _library)
)


def builtin(name: str) -> Callable[..., Any]:
    """Returns a C function as a built-in of Python, which is called with the GIL held.

    Its signature is
    ``P2PKV_EXPORT PyObject *name(PyObject *self, PyObject *const *args, Py_ssize_t count)``.
    """
    made: Callable[..., Any] = _make_builtin(name.encode(), _library[name])
    return made


def array_of(buffer: Any, kind: str = "char[]", *, writable: bool = False, ffi: Any = ffi) -> Any:
    """Works like ``ffi.from_buffer``. Use it if the buffer may be a memoryview, and the result is
    kept, even in a local variable, which a traceback can put into a reference cycle.

    Older CPythons crash when they collect a cycle that contains an exported memoryview. So the view
    gets a reference from outside for as long as the array exists.
    """
    array = ffi.from_buffer(kind, buffer, require_writable=writable)
    if type(buffer) is memoryview:
        weakref.finalize(array, id, buffer).atexit = False
    return array
