"""Lets a benchmark or an example respond to --help even if a package that it needs is missing."""

from __future__ import annotations

import sys
from importlib.util import find_spec


def require(*packages: str, description: str | None) -> None:
    """Exits unless the packages are installed. With --help, it prints the description first."""
    if not (missing := [name for name in packages if find_spec(name) is None]):
        return
    problem = f"{sys.argv[0]} needs more packages: pip install {' '.join(missing)}"
    if {"-h", "--help"}.isdisjoint(sys.argv[1:]):
        sys.exit(problem)
    print(f"usage: {sys.argv[0]} [options]\n\n{description}\n{problem}")
    print("After that, --help also lists the options.")
    sys.exit()
