"""Writes the files that hold secret keys, and checks in advance that they can be written."""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pkv.commands.output import FAILED, USAGE, Failure, say
from p2pkv.config.host_files import twin_of


def check_kind(path: str) -> None:
    """Raises Failure unless the path names a regular file, or nothing yet. Links are followed."""
    try:
        is_regular = stat.S_ISREG(os.stat(path).st_mode)
    except FileNotFoundError:
        is_regular = path != "-" and not path.endswith("/")
    except OSError as e:
        raise Failure(f"cannot write {path}: {e.strerror}", USAGE) from None
    if not is_regular:
        raise Failure(
            f"cannot write {path}: keys are written only to a regular file, never to a device, a "
            "pipe or stdout",
            USAGE,
        )


def check_writable(path: str) -> None:
    """Dry-runs ``write_secret`` without the final rename. Raises Failure if any step fails."""
    with _replacement(path, "This takes a block, which a full drive refuses.", USAGE):
        pass


def write_secret(path: str, content: str) -> None:
    """Replaces a key file atomically. Raises Failure.

    Only its owner can read a new file. An existing file keeps its owner, group and mode.
    """
    with _replacement(path, content, FAILED) as (fresh, target):
        fresh.replace(target)


def write_mounted_secret(path: str, content: str) -> None:
    """Like ``write_secret``, but also updates containers that have bind-mounted the file.

    A bind mount follows the inode, so a rename alone would not reach them. This atomically installs
    a new file, rewrites the old inode, and renames that inode back into place.

    An inode with other hard links is not rewritten, since they may be backups. The hard link in the
    ``client`` subfolder is an exception, and always gets the new content.
    """
    with _replacement(path, content, FAILED) as (fresh, target):
        former = fresh.with_name(f"{fresh.name}.former")
        twin = twin_of(target)
        with suppress(OSError):  # The file is new, or its file system has no hard links.
            if target.stat().st_nlink == (2 if twin and twin.samefile(target) else 1):
                former.hardlink_to(target)
        _rename(fresh, target, twin)
        with suppress(OSError), former.open("r+b") as out:
            # Pad to the old length, so that a reader sees no leftover bytes before the truncation.
            out.write(content.encode().ljust(former.stat().st_size, b"\n"))
            out.truncate(len(content.encode()))
            os.fsync(out)
            _rename(former, target, twin)


def _rename(source: Path, target: Path, twin: Path | None) -> None:
    if twin:
        link = source.with_name(f"{source.name}.twin")
        link.hardlink_to(source)
        link.replace(twin)
    source.replace(target)


def warn_if_twin_differs(key_file: str) -> None:
    """Warns if the host's key file and its copy in the ``client`` subfolder differ.

    They are normally hard links, but a tool may have replaced only one of them.
    """
    path = Path(os.path.realpath(key_file))
    with suppress(OSError):
        if key_file and (twin := twin_of(path)) and twin.read_bytes() != path.read_bytes():
            say(
                f"p2pkv: warning: {path} and {twin} differ, so containers use a different key "
                "than the node: `cp` the right one onto the other"
            )


@contextmanager
def _replacement(path: str, content: str, exit_code: int) -> Iterator[tuple[Path, Path]]:
    """Yields a temporary file that holds ``content``, and the resolved path to rename it to."""
    check_kind(path)
    target = Path(os.path.realpath(path))
    try:
        with tempfile.TemporaryDirectory(dir=target.parent) as private:
            fresh = Path(private, target.name)
            fresh.touch(0o600)
            with fresh.open("w") as out:
                out.write(content)
                out.flush()
                os.fsync(out)
            if target.exists():
                os.chown(fresh, target.stat().st_uid, target.stat().st_gid)
                shutil.copymode(target, fresh)
            yield fresh, target
    except OSError as e:
        raise Failure(f"cannot write {path}: {e.strerror}", exit_code) from None
