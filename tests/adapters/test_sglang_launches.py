"""When SGLang's storage calls wait for a step's launch."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from untimed import FOREVER_S

from p2pkv.adapters.sglang import launches


@pytest.mark.parametrize("release", ["run_batch", "an idle step"])
def test_a_call_waits_until_the_step_is_launched_or_the_engine_is_idle(monkeypatch, release):
    monkeypatch.setattr(launches, "WAIT_MAX_S", FOREVER_S)
    cache = SimpleNamespace(check_hicache_events=lambda: None)
    scheduler = SimpleNamespace(tree_cache=cache, run_batch=lambda: None, last_batch=object())
    steps = launches.Launches(scheduler)
    steps.install()
    cache.check_hicache_events()
    steps.wait()  # The scheduler itself must not wait.
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(steps.wait)
        with pytest.raises(TimeoutError):
            call.result(0.05)
        scheduler.last_batch = None
        (scheduler.run_batch if release == "run_batch" else cache.check_hicache_events)()
        call.result(FOREVER_S / 2)
