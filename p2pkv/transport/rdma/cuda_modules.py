"""Defers the loading of UCX's CUDA modules until the process uses CUDA.

UCX loads its modules when the process opens its first context, and the CUDA module calls ``cuInit``
as it is loaded. After that, forked children cannot use a GPU, and ``CUDA_VISIBLE_DEVICES`` is
fixed. So p2pkv excludes those modules while it opens a context, unless CUDA is initialized already
or the user has set ``UCX_MODULES``. It changes the option inside the library, so neither child
processes nor other copies of UCX see it.

UCX never looks for modules again. But a module adds its transports to a global list when it is
loaded, and every new context reads that list. So ``load`` makes up for the exclusion, for all later
contexts. ``routes`` replaces a context that is older than that, once it has to reach a GPU.

Other users of the same libucp, such as NIXL, must find the modules in their own contexts. UCX does
not announce a new context, so the modules are loaded as soon as one may follow: when a Python
binding of UCX is imported, or torch initializes CUDA.

Calls use TCP while a context is replaced, and the first one's locked memory stays in use until all
clients are closed. A ``UcxEngine``, and ``doctor`` of ``p2pkv.ucx_transfer``, load the modules too.
"""

from __future__ import annotations

import ctypes
import logging
import os
import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Final

from p2pkv.host.cuda_state import is_cuda_initialized
from p2pkv.host.forks import after_fork

log = logging.getLogger("p2pkv.client")

_FILES: Final = ("libuct_cuda.so.0", "libucm_cuda.so.0", "libuct_ib_mlx5_gda.so.0")
"""The modules that ``_WITHOUT_CUDA`` excludes. The last one is linked with the first."""
_OPTION, _ALL, _WITHOUT_CUDA = b"MODULES", b"all", b"^cuda,gda"
_is_of_binding = re.compile(r"(nixl\w*|ucp|ucxx|mpi4py)\.").match
"""Matches only submodules, because programs also look up a package to see if it is installed."""
_dlopen = ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int)(
    ("dlopen", ctypes.CDLL(None))
)
"""Unlike ``ctypes.CDLL``, it can bind lazily, as UCX does. A module may name functions that an
older driver lacks."""

_lock = threading.RLock()
"""Held while p2pkv opens a context, since UCX does not lock its list of modules."""
_deferred: list[Path] | None = None
"""The modules that are still to be loaded, or None before the first context."""


@contextmanager
def deferring(libucp: str) -> Iterator[bool]:
    """Keeps UCX from initializing CUDA while the caller opens a context. Thread-safe.

    Yields True if it excludes the modules for that.
    """
    global _deferred
    with _lock:
        if is_first := _deferred is None:
            _deferred = [] if _are_wanted() else _to_defer(libucp)
    if is_first and _deferred:  # Outside the lock, which torch's callback takes after torch's own.
        _watch_other_users()
    with _lock:
        if _deferred and _are_wanted():
            load()
        with _excluded(libucp) if _deferred else nullcontext():
            yield bool(_deferred)


def _are_wanted() -> bool:
    return is_cuda_initialized() or any(map(_is_of_binding, list(sys.modules)))


@contextmanager
def _excluded(libucp: str) -> Iterator[None]:
    ucs = ctypes.CDLL(libucp, os.RTLD_NOLOAD)
    ucs.ucs_global_opts_set_value(_OPTION, _WITHOUT_CUDA)
    try:
        yield
    finally:
        ucs.ucs_global_opts_set_value(_OPTION, _ALL)


def load() -> None:
    """Gives all later contexts the CUDA modules, which initializes CUDA. Thread-safe.

    Like UCX, it skips a module that cannot be loaded, as on a host without NVIDIA's driver.
    """
    global _deferred
    with _lock:
        for file in _deferred or ():
            if not (handle := _dlopen(os.fsencode(file), os.RTLD_LAZY)):
                log.debug("UCX's module %s cannot be loaded", file)
            elif file.name == _FILES[0]:  # It has modules of its own, such as gdrcopy.
                ctypes.CDLL(str(file), handle=handle).ucs_module_global_init()
        _deferred = []


def _to_defer(libucp: str) -> list[Path]:
    """Returns the CUDA modules of this libucp, or none if the user has chosen UCX's modules."""
    folder = Path(os.path.realpath(libucp)).parent / "ucx"
    if "UCX_MODULES" in os.environ or not (folder / _FILES[0]).exists():
        return []
    chosen = ctypes.create_string_buffer(256)  # UCX also reads its options from files.
    ucs = ctypes.CDLL(libucp, os.RTLD_NOLOAD)
    ucs.ucs_global_opts_get_value(_OPTION, chosen, ctypes.c_size_t(len(chosen) - 1))
    return [f for name in _FILES if (f := folder / name).exists()] if chosen.value == _ALL else []


class _ImportWatcher:
    """An entry of ``sys.meta_path`` that finds nothing, but notices a binding of UCX."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if _deferred and _is_of_binding(name):
            load()


def _watch_other_users() -> None:
    # The list is replaced, because another thread may be iterating over it.
    sys.meta_path = [_ImportWatcher(), *sys.meta_path]
    # torch may be linked with UCX for its collectives. It runs such callbacks right after cuInit.
    if call_with_cuda := getattr(sys.modules.get("torch.cuda"), "_lazy_call", None):
        call_with_cuda(load)


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()


after_fork(_renew_lock)
