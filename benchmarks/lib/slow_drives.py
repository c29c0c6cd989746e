"""Makes each directory of a disk tier behave like a slow drive of its own."""

from __future__ import annotations

import subprocess
from pathlib import Path


def slow_drives(folder: str, **rates: int) -> dict[str, str]:
    """Builds slow_drive.c in the folder, and returns the variables with which a process uses it.

    ``reads`` and ``writes`` give each drive's bytes a second, and ``sync_us`` delays its syncs.
    """
    source, library = Path(__file__).with_name("slow_drive.c"), Path(folder, "slow.so").resolve()
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    variables = {f"DRIVE_{way.upper()}": str(rate) for way, rate in rates.items()}
    return {"LD_PRELOAD": str(library), **variables}
