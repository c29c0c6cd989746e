"""Some scripts run only in ``scripts/test --all``, where a fault of syntax would show late."""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent


def is_bash(path: Path) -> bool:
    return path.suffix == ".sh" or path.read_bytes().partition(b"\n")[0].endswith(b"bash")


@pytest.mark.processes
@pytest.mark.parametrize("folder", ["scripts", "tests/deploy"])
def test_the_scripts_parse(folder: str) -> None:
    scripts = [path for path in (ROOT / folder).rglob("*") if path.is_file() and is_bash(path)]
    assert scripts
    for script in scripts:
        subprocess.run(["bash", "-n", script], check=True)
