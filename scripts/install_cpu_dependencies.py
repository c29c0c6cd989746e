"""Installs what an installed engine depends on, apart from CUDA's packages and another torch.

    python scripts/install_cpu_dependencies.py sglang

pip cannot leave out a dependency, and would fetch gigabytes for GPUs. So this program walks the
dependencies itself, and has pip install each level without the next. scripts/test-engines runs it.
"""

from __future__ import annotations

import argparse
import importlib
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

FOR_GPUS = re.compile(
    r"cuda|cu1\d|^cupy|^cufile|nvidia|^(py)?nv(?!tx)|nccl|^nixl|kernel|^flash|^tilelang|^tokenspeed"
    r"|^sgl-(deep-|fa\d|flash)|^fastsafetensors|^instanttensor|^torch|^triton"
)
"""Matches the packages that need CUDA, or that are built for one version of torch."""


def needs_of(wanted: Requirement) -> Iterator[Requirement]:
    """Yields the dependencies of an installed package that apply here and need no GPU."""
    for need in map(Requirement, metadata.requires(wanted.name) or ()):
        extras = ("", *wanted.extras)
        applies = not need.marker or any(need.marker.evaluate({"extra": e}) for e in extras)
        if applies and not FOR_GPUS.search(canonicalize_name(need.name)):
            need.marker = None
            yield need


def is_lacking(need: Requirement) -> bool:
    """Returns True if the package is missing, too old, or not the one version that is asked for.

    An upper bound is ignored, because going back would break other packages that are installed.
    """
    try:
        version = Version(metadata.version(need.name))
    except metadata.PackageNotFoundError:
        return True
    bounds = (bound for bound in need.specifier if bound.operator not in ("<", "<="))
    return not all(bound.contains(version, prereleases=True) for bound in bounds)


def install(needs: Iterable[Requirement]) -> str:
    """Returns pip's last complaint if it failed, or else an empty text.

    Only wheels are taken, since building a package might fetch another torch.
    """
    pip = [sys.executable, "-m", "pip", "install", "-qq", "--disable-pip-version-check"]
    options = ["--no-input", "--no-deps", "--no-compile", "--only-binary", ":all:"]
    done = subprocess.run([*pip, *options, *map(str, needs)], capture_output=True, text=True)
    return (done.stderr.splitlines() or ["pip failed"])[-1] if done.returncode else ""


def main(engine: str) -> None:
    level = [Requirement(engine)]
    seen: set[Requirement] = set()
    installed: set[str] = set()
    while level:
        level = [n for n in dict.fromkeys(n for w in level for n in needs_of(w)) if n not in seen]
        seen.update(level)
        # The first to ask for a package decides its version, so the engine's own pins prevail.
        by_name = {canonicalize_name(n.name): n for n in reversed(level) if is_lacking(n)}
        lacking = [need for name, need in by_name.items() if name not in installed]
        installed.update(by_name)
        if lacking and install(lacking):  # One bad package fails them all, so each is tried alone.
            for need in lacking:
                if complaint := install([need]):
                    print(f"{need} is left out: {complaint}", file=sys.stderr)
        importlib.invalidate_caches()
        level = [need for need in level if any(metadata.distributions(name=need.name))]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("engine", help="the name of an installed package")
    main(parser.parse_args().engine)
