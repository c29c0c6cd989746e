"""Fork safety: a forked child drops its references to its parent's locks, ports and memory.

A child has copies of all descriptors and mappings. If the parent were killed, the child would keep
the parent's locks, ports and memory in use, and peers would never see the connections close. So in
the child, the registered descriptors are replaced with /dev/null, and a node's mapped shared memory
(its *arena*) is replaced with empty memory. Code that still refers to them by number or address
then does no harm.

Other modules reset their state through ``after_fork``. Unlike Python's own hooks, these also run if
C code forks the main thread (``_native/python_forks.c``). Programs started by ``exec`` inherit none
of these resources.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from struct import Struct
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary, WeakSet

from p2pkv.host.interrupts import raise_if_interrupt

_OPEN: Final = Path("/proc/self/fd")
_MAP_FIXED, _MAP_NORESERVE = 0x10, 0x4000  # The mmap module lacks these.
_INET_START: Final = Struct("@HH")
"""The family and the port, with which both IPv4 and IPv6 socket addresses begin."""
_libc: Final = ctypes.CDLL(None, use_errno=True)


class File(Protocol):
    """An object whose file this process has open, perhaps more than once."""

    @property
    def path(self) -> Path | str: ...


class MappedFile(File, Protocol):
    """A file that is also mapped into memory. If it is ``closed``, the child leaves it alone."""

    address: int
    size: int

    @property
    def closed(self) -> bool: ...


class Listening(Protocol):
    """A server, whose listening and accepted sockets are recognised by its ``ports``."""

    @property
    def ports(self) -> set[int]: ...


_hooks: list[Callable[[], object]] = []
_hooks_pid = os.getpid()
_sockets: WeakKeyDictionary[socket.socket, tuple[int, int] | None] = WeakKeyDictionary()
_files: WeakSet[File] = WeakSet()
_memory: WeakSet[MappedFile] = WeakSet()
_listening: WeakSet[Listening] = WeakSet()

after_fork = _hooks.append
leave_file = _files.add
leave_memory = _memory.add
leave_ports = _listening.add


def leave_socket(sock: socket.socket) -> None:
    _sockets[sock] = _identity(sock.fileno())


def _identity(descriptor: int) -> tuple[int, int] | None:
    """Identifies an open file. A program may close a descriptor of ours, and reuse its number."""
    try:
        status = os.fstat(descriptor)
    except OSError as e:
        raise_if_interrupt(e)
        return None
    return status.st_dev, status.st_ino


def run_hooks() -> None:
    """Runs all ``after_fork`` hooks in order, even if one raises, but only once in each child."""
    global _hooks_pid
    if _hooks_pid != os.getpid():
        _hooks_pid = os.getpid()
        with ExitStack() as stack:
            for hook in reversed(_hooks):
                stack.callback(hook)


def _let_go() -> None:
    memory = [each for each in list(_memory) if not each.closed]
    files = [os.path.realpath(each.path) for each in (*list(_files), *memory)]
    ports = {port for each in list(_listening) for port in each.ports}
    left = {s.fileno() for s, was in list(_sockets.items()) if was and _identity(s.fileno()) == was}
    # The child may reuse these ports, paths and addresses before it forks again.
    for registered in _sockets, _files, _memory, _listening:
        registered.clear()
    for each in memory:
        _replace_memory(each.address, each.size)
    with suppress(OSError):
        if files or ports:
            left.update(_found(files, ports))
        if left:
            _replace(left)


def _found(files: list[str], ports: set[int]) -> Iterator[int]:
    """Yields the open descriptors of these files, and of the sockets that are bound to these
    ports."""
    for name in os.listdir(_OPEN):
        with suppress(OSError):
            target = os.readlink(_OPEN / name).removesuffix(" (deleted)")
            if target in files or (target.startswith("socket:") and _port(int(name)) in ports):
                yield int(name)


def _port(descriptor: int) -> int:
    """Returns the local port of an internet socket, or 0 for any other descriptor.

    It avoids creating a ``socket`` object, because a default timeout would make the descriptor
    non-blocking, in the parent too.
    """
    name = ctypes.create_string_buffer(_INET_START.size)
    if _libc.getsockname(descriptor, name, ctypes.byref(ctypes.c_uint(len(name)))):
        return 0
    family, port = _INET_START.unpack(name.raw)
    return socket.ntohs(port) if family in (socket.AF_INET, socket.AF_INET6) else 0


def _replace(descriptors: set[int]) -> None:
    nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for descriptor in descriptors:
        os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)


_mmap: Any = _libc.mmap
_mmap.restype = ctypes.c_void_p
_mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)


def _replace_memory(address: int, size: int) -> None:
    """Replaces a mapping with zero pages, which take no memory."""
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE | _MAP_FIXED
    _mmap(address, size, mmap.PROT_READ | mmap.PROT_WRITE, flags, -1, 0)


after_fork(_let_go)
os.register_at_fork(after_in_child=run_hooks)
