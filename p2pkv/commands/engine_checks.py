"""Checks the inference engines that this Python would import, for ``p2pkv doctor``."""

from __future__ import annotations

from collections.abc import Iterator

from p2pkv.commands.checks import DoctorCheck
from p2pkv.engine_versions import SUPPORTED, described, folder_of, version_of, way_out


def engines() -> Iterator[DoctorCheck]:
    """Yields a check of each engine that is installed, or one that says that there is none.

    An engine that does not fit is a note and no failure, because an image often holds engines that
    nobody runs with p2pkv.
    """
    installed = [engine for engine in SUPPORTED if folder_of(engine)]
    if not installed:
        titles = ", ".join(supported.title for supported in SUPPORTED.values())
        yield DoctorCheck("engines", "ok", f"this Python has none of {titles}")
    yield from map(_engine, installed)


def _engine(engine: str) -> DoctorCheck:
    supported, version = SUPPORTED[engine], version_of(engine)
    if version is None:
        return DoctorCheck(
            engine, "note", f"{described(engine)} may not fit: p2pkv supports {supported}"
        )
    if supported.includes(version):
        return DoctorCheck(engine, "ok", f"{described(engine)} fits")
    found = f"{described(engine)} does not fit: p2pkv supports {supported}"
    return DoctorCheck(engine, "note", found, way_out(engine))
