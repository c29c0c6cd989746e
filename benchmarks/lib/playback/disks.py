"""Gives a node a disk whose write budgets follow its engine's virtual time.

The node runs a temporary build of the package with ``virtual_budgets.h``. Its day's budget starts
spent, as under a lasting load. Reads take no virtual time.
"""

from __future__ import annotations

import re
import shutil
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

from lib.earlier import CURRENT, variables_for
from lib.playback.scale import BLOCK_BYTES, REAL_BLOCK_BYTES
from p2pkv.config import NodeConfig, default

DRIVE_TB = 4
SCALE = BLOCK_BYTES / REAL_BLOCK_BYTES
OVERHEAD = 1.15
"""A disk is this much larger, for the headers, padding and entries of such small blocks."""


def build_package(folder: Path) -> None:
    package = shutil.copytree(CURRENT / "p2pkv", folder / "p2pkv")
    budgets, header = (
        package / "_native/disk/budgets.c",
        Path(__file__).with_name("virtual_budgets.h"),
    )
    source = budgets.read_text()
    for pattern, replacement in (
        (r"static struct budget budget_of\(.*?\n}\n", header.read_text()),
        (r"static void charge\(.*?{\n", r"\g<0>bytes = charged(bytes);\n"),
    ):
        source, count = re.subn(pattern, replacement, source, flags=re.DOTALL)
        assert count == 1, f"{budgets} no longer has {pattern}"
    budgets.write_text(source)
    subprocess.run([sys.executable, package / "_native/_build.py"], check=True, stdout=sys.stderr)


def daily_bytes(disk_tb: float) -> int:
    return int(disk_tb * 1e12 * SCALE * default(NodeConfig, "disk_writes_per_day"))


def settings_of(disk_tb: float, package: Path, clock: Path) -> dict[str, Any]:
    """Creates the file for the engine's time, and returns the settings of its node."""
    rate = max(1, round(disk_tb / DRIVE_TB)) * default(NodeConfig, "disk_write_bytes_per_s")
    clock.write_bytes(struct.pack("4Q", 0, int(rate * SCALE), daily_bytes(disk_tb), BLOCK_BYTES))
    size = int(disk_tb * 1e12 * SCALE * OVERHEAD)
    variables = variables_for(package) | {"PLAYBACK_CLOCK": str(clock)}
    return {
        "disk_path": [f"{clock}-disk"],
        "disk_limit": size,
        "disk_writes_per_day": daily_bytes(disk_tb) / size,
        "prefix": ["env", *map("=".join, variables.items())],
    }
