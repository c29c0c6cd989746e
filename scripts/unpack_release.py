#!/usr/bin/env python3
"""Unpacks and builds the package of an earlier commit, for tests and benchmarks to run against.

They import modules by today's paths. So each module that has moved since gets an alias there.
"""

import argparse
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
ALIAS = "import importlib, sys\nsys.modules[__name__] = importlib.import_module({!r})\n"


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)


def moves_since(commit: str) -> dict[str, str]:
    """Maps today's path of each moved file to its path at that commit."""
    options = "--reverse", "--format=", "--name-status", "--diff-filter=R"
    earlier: dict[str, str] = {}
    for line in git("log", *options, f"{commit}..HEAD", "--", "p2pkv").decode().splitlines():
        _, old, new = line.split("\t")
        earlier[new] = earlier.pop(old, old)
    return earlier


def add_aliases(folder: Path, moves: dict[str, str]) -> None:
    for new, old in moves.items():
        alias, is_module = folder / new, new.endswith(".py") and not new.endswith("__init__.py")
        if is_module and (folder / old).exists() and not alias.exists():
            alias.parent.mkdir(parents=True, exist_ok=True)
            alias.write_text(ALIAS.format(old.removesuffix(".py").replace("/", ".")))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("folder", type=Path)
    given = parser.parse_args()
    given.folder.mkdir(parents=True, exist_ok=True)
    archive = git("archive", given.commit, "p2pkv")
    subprocess.run(["tar", "x"], input=archive, cwd=given.folder, check=True)
    add_aliases(given.folder, moves_since(given.commit))
    build = [sys.executable, "p2pkv/_native/_build.py"]
    subprocess.run(build, cwd=given.folder, check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    main()
