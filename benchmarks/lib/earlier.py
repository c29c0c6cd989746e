"""Gives a benchmark the package of an earlier commit, for interleaved comparison runs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import p2pkv

ROOT = Path(__file__).resolve().parents[2]
CURRENT = Path(p2pkv.__file__).parents[1]
"""This folder has the ``p2pkv`` that the benchmark itself has imported."""


@contextmanager
def package_of(commit: str) -> Iterator[Path]:
    """Gives a folder that has the commit's ``p2pkv``, with its native library built.

    ``commit`` may also be the folder of a checkout, which is used as it is.
    """
    if (Path(commit) / "p2pkv").is_dir():
        yield Path(commit).absolute()
        return
    with tempfile.TemporaryDirectory() as folder:
        unpack = [sys.executable, ROOT / "scripts/unpack_release.py", commit, folder]
        subprocess.run(unpack, check=True)
        yield Path(folder)


def variables_for(root: Path) -> dict[str, str]:
    """Returns the variables under which ``python -m`` imports the ``p2pkv`` in this folder."""
    return {"PYTHONPATH": str(root), "PYTHONSAFEPATH": "1"}


def variables_with(root: Path) -> dict[str, str]:
    """Returns the variables by which Python finds the benchmark, and ``p2pkv`` in ``root``."""
    return variables_for(root) | {"PYTHONPATH": f"{root}{os.pathsep}{ROOT / 'benchmarks'}"}


def output_with(root: Path, script: str, options: Sequence[str]) -> Any:
    """Runs a benchmark with the ``p2pkv`` in this folder, and returns the JSON that it prints."""
    command, variables = [sys.executable, script, *options], os.environ | variables_with(root)
    done = subprocess.run(command, env=variables, cwd=root, stdout=subprocess.PIPE, check=False)
    return json.loads(done.stdout)
