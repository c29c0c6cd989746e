"""What a node keeps of the engines that report to it, and of their requests."""

import math

import pytest
from msgspec import ValidationError, msgpack
from msgspec.structs import replace
from test_findings import seen

from p2pkv.clock import seconds
from p2pkv.protocol.wire import EngineInfo, RequestUsage, Usage
from p2pkv.server.monitoring import running_engines
from p2pkv.server.monitoring.findings import findings
from p2pkv.server.monitoring.overview import overview
from p2pkv.server.monitoring.running_engines import RunningEngines, merged
from p2pkv.server.monitoring.shares import PromptTokens
from p2pkv.types import Member


def usage(name, fingerprint="f", counts=None, requests=(), software="vLLM 1", **facts):
    engine = EngineInfo(name, f"host-{name}", 7, software, "0.13", **facts)
    some = [RequestUsage(each, at, {"own": 1}, {}) for at, each in enumerate(requests)]
    return Usage(fingerprint, "m", counts or {}, engine, some)


def node(*reports, name="a", at_s=0):
    engines = RunningEngines(Member(name, 1))
    for report in reports:
        engines.take(report, "", seconds(at_s), 0)
    return engines


def states(engines, at_s):
    return {report.id: report.state for report in engines.reports(seconds(at_s))}


def test_an_engine_that_stops_or_falls_silent_leaves_one_event_and_is_forgotten_later():
    engines = node(usage("x", caching="exclusive"), usage("y"), usage("z"))
    for _ in range(2):  # A report may be sent twice.
        engines.take(usage("y", is_stopping=True), "", seconds(1), 1)
    engines.take(usage("z"), "", seconds(20), 20)
    assert [event.event for event in engines.tick(seconds(29), 29)] == ["engine_stopped"]
    (silent,) = engines.tick(seconds(31), 31)
    assert (silent.event, silent.engine, silent.level) == ("engine_silent", "x", "warning")
    assert "host-x" in silent.message
    assert "only its GPU had" in silent.message
    assert engines.tick(seconds(32), 32) == []
    assert states(engines, 32) == {"x": "silent", "y": "stopped", "z": "running"}
    engines.take(usage("x"), "", seconds(3700), 3700)
    engines.tick(seconds(3700), 3700)
    assert states(engines, 3700) == {"x": "running"}


def test_a_reset_leaves_an_event():
    (event,) = node(usage("x", counts={"resets": 1}), usage("x")).tick(0, 0)
    assert event.event == "engine_reset"
    assert "fingerprint f" in event.message


def test_an_engine_that_turns_to_another_node_is_one_running_engine():
    first = node(usage("x", counts={"prompt:own": 3}))
    second = node(usage("x", counts={"prompt:own": 4}), name="b", at_s=39)
    first.tick(seconds(40), 40)
    reports = [list(each.reports(seconds(40))) for each in (first, second)]
    (engine,) = merged([*reports[1], *reports[0]])
    assert (engine.state, engine.counts) == ("running", {"prompt:own": 7})
    of_first = {"listed_engines": reports[0], "engine_events": list(first.events)}
    assert [event.event for event in overview(seen(a=of_first))["events"]] == ["engine_silent"]
    assert overview(seen(a=of_first, b={"listed_engines": reports[1]}))["events"] == []


def test_a_tenant_sees_only_its_own_and_cannot_displace_others(monkeypatch):
    monkeypatch.setattr(running_engines, "ENGINES_MAX", 10)
    monkeypatch.setattr(running_engines, "REQUESTS_MAX", 20)
    engines = node()
    engines.take(usage("quiet", requests=["r-quiet"]), "a", 0, 0)
    for number in range(100):
        engines.take(usage(str(number), requests=[f"r-{number}", "r-more"]), "b", 0, 0)
    assert [report.id for report in engines.reports(0, "a")] == ["quiet"]
    assert len(list(engines.reports(0))) == engines.count == 10
    assert [request.id for request in engines.requests("r-", "a")] == ["r-quiet"]
    assert len(engines.requests("r-")) == 20
    assert engines.requests("quiet", "b") == []


def test_a_report_has_few_of_a_thousand_engines_but_each_fingerprint():
    fleet = [usage("odd", "g", unshared={"f": "dtype: 'a', not 'b'"})]
    fleet += [usage(str(number)) for number in range(1000)]
    sample = node(*fleet).sample(0, 32)
    assert 30 <= len(sample) <= 32
    (warning,) = findings(seen(a={"listed_engines": sample}))
    assert "host-odd" in warning.message


def warnings(*reports, at_s=0):
    engines = node(*reports)
    engines.tick(seconds(at_s), at_s)
    return [each.message for each in findings(seen(a={"listed_engines": engines.sample(0, 32)}))]


def test_running_engines_with_equal_weights_that_share_nothing_are_named_with_their_difference():
    one, other = usage("x"), usage("y", "g", unshared={"f": "block_tokens: 64, not 32"})
    (message,) = warnings(one, other, usage("z", unshared={"g": "block_tokens: 32, not 64"}))
    assert "block_tokens" in message
    assert warnings(other) == warnings(one, other, at_s=60) == []
    assert warnings(usage("x", software="SGLang 1"), other) == []
    (message,) = warnings(usage("x", blocks_per_group=64), usage("y", blocks_per_group=32))
    assert "blocks_per_group" in message
    assert warnings(usage("x", blocks_per_group=64), usage("y")) == []


def test_equal_fingerprints_of_different_tenants_are_not_compared():
    one, other = node(usage("x"), usage("y", "g", unshared={"f": "dtype"})).reports(0)
    assert findings(seen(a={"listed_engines": [one, other]}))
    assert not findings(seen(a={"listed_engines": [replace(one, tenant="a"), other]}))


def test_the_advice_names_the_cure_for_the_largest_reason_that_has_one():
    counts = {"prompt:own": 50, "prompt:disk": 10, "prompt:computed": 40}
    reasons = {"computed:never_seen": 25, "computed:timeout": 5, "computed:evicted": 10}
    tokens = PromptTokens.of([counts, reasons])
    shares = "50.0% from the engine's own cache, 10.0% loaded (disk 10.0%), 40.0% computed"
    assert str(tokens) == shares
    assert "`evicted`, with 10.0%" in tokens.advice()
    assert "more memory" in tokens.advice()
    assert "no cache could" in PromptTokens.of([counts, {"computed:never_seen": 40}]).advice()


@pytest.mark.parametrize("time", [1e300, -1e300, math.inf, math.nan])
def test_a_request_whose_time_explain_could_not_print_is_rejected(time):
    with pytest.raises(ValidationError):
        msgpack.decode(msgpack.encode(RequestUsage("r", time, {}, {})), type=RequestUsage)
