"""The calls of AsyncClient are generated from those of Client."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parent.parent / "scripts" / "gen_async_client.py"


@pytest.mark.processes
def test_the_generated_calls_are_up_to_date() -> None:
    done = subprocess.run([sys.executable, SCRIPT, "--check"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_a_new_option_of_the_blocking_client_reaches_the_asyncio_client() -> None:
    script = runpy.run_path(str(SCRIPT))
    source, changes = re.subn(
        r"def put\(\s*self,", "def put(self, tenant: str,", script["SOURCE"].read_text()
    )
    assert changes == 1
    generated = script["generated"](source, script["TARGET"].read_text())
    assert re.search(r"async def put\(\s*self,\s*tenant: str,", generated)
