"""What ``p2pkv doctor`` says of the inference engines that this Python would import."""

from __future__ import annotations

from collections.abc import Iterator

from p2pkv.commands.checks import Check
from p2pkv.engine_versions import SUPPORTED, described, folder_of, version_of, way_out


def engines() -> Iterator[Check]:
    """Yields a check of each engine that is installed, or one that says that there is none.

    An engine that does not fit is a note and no failure, because an image often holds engines that
    nobody runs with p2pkv.
    """
    installed = [engine for engine in SUPPORTED if folder_of(engine)]
    if not installed:
        titles = ", ".join(supported.title for supported in SUPPORTED.values())
        yield Check("engines", "ok", f"this Python has none of {titles}")
    yield from map(_engine, installed)


def _engine(engine: str) -> Check:
    supported, version = SUPPORTED[engine], version_of(engine)
    if version is None:
        return Check(engine, "note", f"{described(engine)} may not fit: p2pkv supports {supported}")
    if supported.includes(version):
        return Check(engine, "ok", f"{described(engine)} fits")
    found = f"{described(engine)} does not fit: p2pkv supports {supported}"
    return Check(engine, "note", found, way_out(engine))
