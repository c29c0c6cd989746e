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


@pytest.mark.processes
def test_a_part_named_etcd_is_not_taken_for_the_server(tmp_path: Path) -> None:
    server = tmp_path / "etcd"
    server.touch(mode=0o755)
    script = """source scripts/lib.sh; etcd() { :; }; unset P2PKV_ETCD
        PATH=$1 find_etcd unused >&2; echo "$P2PKV_ETCD"
    """
    found = subprocess.check_output(["bash", "-c", script, "-", tmp_path], cwd=ROOT, text=True)
    assert found.strip() == str(server)
