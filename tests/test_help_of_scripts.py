"""Every script, benchmark and example responds to --help and -h, and does nothing else."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parent.parent
FILES = [
    path
    for pattern in (".ci/*", "scripts/*", "examples/*.py", "benchmarks/*.py", "benchmarks/*/*.py")
    for path in sorted(ROOT.glob(pattern))
    if path.is_file() and path.parent.name != "lib"
]
IN_PYTHON = [path for path in FILES if '\nif __name__ == "__main__":' in path.read_text()]
IN_BASH = [path for path in FILES if path.read_text().startswith("#!") and path not in IN_PYTHON]


@pytest.fixture
def ask(tmp_path):
    """Runs a script with a PATH that has no program which could install or start anything."""
    for program in ("bash", "dirname", "sed", "uname"):
        (tmp_path / program).symlink_to(shutil.which(program))
    (tmp_path / "python3").symlink_to(sys.executable)

    def run(script, *arguments):
        environ = {"PATH": str(tmp_path), "P2PKV_HOME": sys.prefix}
        done = subprocess.run([script, *arguments], env=environ, capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    return run


def summary_of(script):
    return script.read_text().splitlines()[1].removeprefix("# ")


def test_the_scripts_are_found():
    assert {"run", "test", "check_rdma.sh"} < {path.name for path in IN_BASH}
    assert {"softroce", "demo.py", "drives.py"} < {path.name for path in IN_PYTHON}


@pytest.mark.parametrize("script", IN_BASH, ids=lambda path: str(path.relative_to(ROOT)))
def test_a_shell_script_prints_its_description(ask, script):
    text = ask(script, "--help")
    assert text.startswith(summary_of(script))
    assert ask(script, "-h") == text


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("test --all --help", "Runs every test that there is"),
        ("test-engines vllm --help", "Runs the tests with inference engines"),
        ("test-mutations --help", "--budget"),
        ("launch_node.sh --help", "--memory-limit-bytes"),
    ],
)
def test_help_works_after_other_arguments_and_lists_the_options(ask, command, expected):
    name, *arguments = command.split()
    assert expected in ask(ROOT / "scripts" / name, *arguments)


def test_a_python_program_prints_its_usage():
    command = [sys.executable, ROOT / "tests/helpers/asking_for_help.py", *IN_PYTHON]
    environ = os.environ | {"PYTHONPATH": str(ROOT / "benchmarks")}  # as benchmarks/run.py does
    responses = json.loads(subprocess.check_output(command, env=environ))
    assert len(responses) == len(IN_PYTHON)
    for program, (code, text) in responses.items():
        assert code == 0, f"{program}: {text}"
        assert text.lower().count("usage: ") >= 2, f"{program}: {text}"
