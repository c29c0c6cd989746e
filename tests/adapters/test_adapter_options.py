"""What all adapters share: nothing set is silently ignored, and the engine prints our lines."""

from __future__ import annotations

import logging
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.lmcache.options import Options
from p2pkv.adapters.options import described
from p2pkv.adapters.vllm import options as vllm_options
from p2pkv.errors import ConfigError, Stalled


def test_options_override_the_environment_which_overrides_the_config_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "host.toml"
    file.write_text('weight = 2\nthreads = 5\ncluster = "f"\netcd.endpoints = ["http://file:1"]')
    monkeypatch.setenv("P2PKV_CONFIG", str(file))
    monkeypatch.setenv("P2PKV_CLUSTER", "e")
    assert described(Options().client_config()) == f"cluster 'e' at 'http://file:1' (from {file})"
    assert Options().cache_config().threads == 5
    given = Options.read({"cluster": "o", "seeds": ["tcp://a:1"]}).client_config()
    assert described(given) == "cluster 'o' at 'tcp://a:1' (from the engine's options)"


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"namspace": "a"}, "did you mean `namespace`"),
        ({"lookup_timeout_s": 1}, 'set it in "cache"'),
        ({"etcd_password": "hunter2"}, "by P2PKV_ETCD__PASSWORD"),
        ({"etcd": {"password": "hunter2"}}, "P2PKV_CONFIG"),
        ('{"password": "hunter2"}', "must be an object"),
    ],
)
def test_an_invalid_option_error_suggests_the_fix_and_hides_secrets(given: Any, told: str) -> None:
    with pytest.raises(ConfigError, match=told) as refused:
        Options.read(given)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize("name", ["namespace", "p2kv", "P2PKV", "plugin.p2pkv.ttl_s", "threads"])
def test_an_option_outside_the_p2pkv_section_is_logged_as_ignored(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    theirs = {"backend_name": "p2pkv", "interface_v1": 1, "plugin.p2pkv.class_name": "C"}
    Options.read_section({**theirs, "p2pkv": {}, name: "x"})
    (line,) = caplog.messages
    assert line.startswith(f"p2pkv: `{name}` is ignored")


def test_an_invalid_choice_error_lists_the_valid_choices() -> None:
    with pytest.raises(ConfigError, match=r"events_medium = 'cpu': must be one of CPU\|STORAGE"):
        vllm_options.read({"events_medium": "cpu"})


def test_an_option_without_effect_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    Options(lock_ttl_s=1).warn_unused(["ttl_s", "lock_ttl_s"], "here")
    assert caplog.messages == ["p2pkv: the option lock_ttl_s has no effect here"]


def test_each_cause_of_a_failed_load_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    FailureLog(logging.getLogger("loads")).report_loads(
        [8, None, 3, Stalled("fenced"), None], [8] * 5
    )
    causes = [line.split(": ")[1] for line in caplog.messages]
    assert causes == [
        "fenced",
        "the block was evicted, was lost with its node, or arrived too late",
        "the value has 3 bytes, not 8",
    ]


ENGINE = """
import logging, sys, types
def printing(name):
    log, handler = logging.getLogger(name), logging.StreamHandler()
    handler.setFormatter(logging.Formatter("ENGINE %%(message)s"))
    log.handlers, log.propagate, log.level = [handler], False, logging.INFO
    return log
%s
from p2pkv.adapters import options
options.ClusterOptions.read({}), options.ClusterOptions.read({})
options.log.info("of an adapter")
logging.getLogger("p2pkv.config").info("of the %%s", "client")
options.log.debug("of no interest")
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    "set_up",
    [
        "printing('vllm')",
        "sys.modules['sglang'] = printing('')",
        "sys.modules['lmcache.logging'] = types.SimpleNamespace(init_logger=printing)",
    ],
)
def test_an_engine_logs_each_line_once_with_the_p2pkv_prefix(set_up: str) -> None:
    command = [sys.executable, "-c", ENGINE % set_up]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stderr == "ENGINE p2pkv: of an adapter\nENGINE p2pkv: of the client\n"
