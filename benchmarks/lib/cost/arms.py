"""The arms, as the command line names them."""

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from pathlib import Path
from typing import NamedTuple

KINDS = "none", "lazy_offload", "p2pkv", "inclusive", "fair", "ideal"
NONE, LAZY_OFFLOAD, P2PKV, INCLUSIVE, FAIR, IDEAL = KINDS


class Arm(NamedTuple):
    name: str
    kind: str
    checkout: str | None = None
    """The arm takes p2pkv from this folder, instead of the one that the benchmark imports."""
    settings: tuple[tuple[str, str], ...] = ()
    """The variables that it adds to the environment."""

    @property
    def is_ours(self) -> bool:
        return self.kind in (P2PKV, INCLUSIVE)


def arm_of(text: str) -> Arm:
    """Parses a kind or a checkout's folder, which ``:NAME=VALUE`` settings may follow."""
    head, *given = text.split(":")
    settings = []
    for setting in given:
        if not (found := re.fullmatch(r"(\w+)=(.*)", setting)):
            raise ArgumentTypeError(f"{setting!r}: a setting must be NAME=VALUE")
        settings.append((found[1], found[2]))
    if head in KINDS:
        return Arm(text, head, None, tuple(settings))
    if not head or not Path(head, "p2pkv/__init__.py").is_file():
        raise ArgumentTypeError(f"{head!r}: must be {', '.join(KINDS)} or a checkout's folder")
    return Arm(text, P2PKV, str(Path(head).absolute()), tuple(settings))
