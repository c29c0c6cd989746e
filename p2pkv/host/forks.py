"""What a forked process lets go of at once, so that nobody takes it for its parent.

A child has copies of all descriptors and mappings. While it lives, a parent that was killed keeps
its locks, its ports and its memory, and its peers see connections that nobody has ended. So in the
child descriptors of nothing take the place of these, and empty memory that of an arena: what knows
them by number or address does no harm.

Children that C code forks have no such hook; programs that are executed have none of it anyway.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Any, Final, Protocol
from weakref import WeakSet

_OPEN: Final = Path("/proc/self/fd")
_MAP_FIXED, _MAP_NORESERVE = 0x10, 0x4000  # not in the mmap module
_INET_START: Final = Struct("@HH")
"""Family and port, with which the addresses of IPv4 and IPv6 begin."""
_libc: Final = ctypes.CDLL(None, use_errno=True)


class File(Protocol):
    """Something in a file that this process has open, perhaps more than once."""

    @property
    def path(self) -> Path | str: ...


class MappedFile(File, Protocol):
    """A file that is mapped as well. ``closed``: it is to be left alone."""

    address: int
    size: int

    @property
    def closed(self) -> bool: ...


class Listening(Protocol):
    """What listens, and has accepted connections."""

    @property
    def ports(self) -> set[int]: ...


_sockets: WeakSet[socket.socket] = WeakSet()
_files: WeakSet[File] = WeakSet()
_memory: WeakSet[MappedFile] = WeakSet()
_listening: WeakSet[Listening] = WeakSet()

leave_socket = _sockets.add
leave_file = _files.add
leave_memory = _memory.add
leave_ports = _listening.add


def _let_go() -> None:
    memory = [each for each in list(_memory) if not each.closed]
    files = [os.path.realpath(each.path) for each in (*list(_files), *memory)]
    ports = {port for each in list(_listening) for port in each.ports}
    left = {sock.fileno() for sock in list(_sockets)} - {-1}
    for each in memory:
        _replace_memory(each.address, each.size)
    with suppress(OSError):
        if files or ports:
            left.update(_found(files, ports))
        if left:
            _replace(left)


def _found(files: list[str], ports: set[int]) -> Iterator[int]:
    """Descriptors of these files, and of sockets at these ports."""
    for name in os.listdir(_OPEN):
        with suppress(OSError):
            target = os.readlink(_OPEN / name).removesuffix(" (deleted)")
            if target in files or (target.startswith("socket:") and _port(int(name)) in ports):
                yield int(name)


def _port(descriptor: int) -> int:
    """That of an internet socket on this side, else 0.

    No ``socket`` is made: a default timeout would make it non-blocking, in the parent too.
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
    """Zeros that take no room take its place."""
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE | _MAP_FIXED
    _mmap(address, size, mmap.PROT_READ | mmap.PROT_WRITE, flags, -1, 0)


os.register_at_fork(after_in_child=_let_go)
