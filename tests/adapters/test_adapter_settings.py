"""Configurations as flat names and texts."""

import enum
import functools
import re
from dataclasses import dataclass, field
from types import SimpleNamespace as Some

import msgspec
import numpy
import pytest

from p2pkv.adapters.fingerprint.announcing import SETTINGS, WEIGHTS, others_of_model
from p2pkv.adapters.fingerprint.settings import (
    differences,
    digest_of,
    flatten,
    rope_depends_on_length,
    shown,
)
from p2pkv.adapters.keys import Fingerprint


class Backend(enum.Enum):
    FAST = 1


class Request(msgspec.Struct):
    rank: int = 8


@dataclass
class Config:
    port: int = 80
    backend: Backend = Backend.FAST
    layers: list = field(default_factory=lambda: [{"window": 4}, {"window": None}])
    kinds: frozenset = frozenset({"b", "a"})
    request: Request = field(default_factory=Request)

    @functools.cached_property
    def derived(self):
        return self.port


def test_flatten_includes_every_field_except_harmless_ones():
    config = Config()
    config.added_next_month, config.itself = (1.5, "x"), config
    assert config.derived == 80
    assert flatten({"c": config}, ["*.port", "c.layers.1"]) == {
        "c.backend": "FAST",
        "c.layers.0.window": "4",
        "c.kinds": "['a', 'b']",
        "c.request.rank": "8",
        "c.added_next_month": "[1.5, 'x']",
    }


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (1, "1"),
        (None, "None"),
        (None, {}),
        (1, 1.0),
        (["a", "b"], ["a, b"]),
        ([1, 2], [2, 1]),
        ("x" * 500 + "a", "x" * 500 + "b"),
        (numpy.eye(99)[50], numpy.eye(99)[51]),
        ("\ud800", "\ud801"),
    ],
)
def test_other_values_have_other_digests(one, other):
    assert digest_of(flatten({"v": one}, [])) != digest_of(flatten({"v": other}, []))


def test_flatten_ignores_object_addresses():
    made = [{"f": lambda: 1, "o": object()} for _ in range(2)]
    assert flatten(made[0], []) == flatten(made[1], [])


def test_secrets_affect_the_flattened_settings_but_are_redacted():
    def flat(secret):
        return flatten({"aws_secret": secret, "api_key": [secret], "url": f"s3://u:{secret}@h"}, [])

    assert "hunter2" not in str(flat("hunter2"))
    assert not set(flat("hunter2").values()) & set(flat("hunter3").values())


def test_the_digest_of_settings_is_that_of_version_0_3():
    roots = {
        "c": Config(),
        "additional_config": {"audit": {"pwd": "hunter2", "pin": 4711}},
        "environment": {"API_KEY": "hunter2", "LONG": "x" * 61, "SHORT": "x" * 58},
    }
    assert digest_of(flatten(roots, [])) == "6e104e04a3b631efd7a777bca846ecea"


@pytest.mark.parametrize("secret", ["hunter2", "4711"])
@pytest.mark.parametrize(
    "roots",
    [
        lambda s: {"additional_config": {"audit": {"dsn": f"svc:{s}@db", "headers": [s]}}},
        lambda s: {"additional_config": {"users": {s: True}}},
        lambda s: {"additional_config": {"backend": s, "pin": int(s) if s.isdigit() else s}},
        lambda s: {"load_config": {"model_loader_extra_config": {"login": {s: None}}}},
        lambda s: {"model_config": {"mm_processor_kwargs": {"type": s}}},
        lambda s: {"environment": {"SGLANG_ADMIN_PWD": s, "SGLANG_NEW_MODE": s}},
        lambda s: {"model.next_months_field": s},
        lambda s: {"model.hf_config": {"owners": ["x", s]}},
        lambda s: {"memory.backend": f"user:{s}@host"},
    ],
)
def test_a_free_form_setting_is_compared_without_being_shown(roots, secret):
    one, same, other = (shown(flatten(roots(s), [])) for s in (secret, secret, secret + "0"))
    texts = [text for text in one.values() if not re.fullmatch("#[0-9a-f]{16}", text)]
    assert secret not in repr([*one, *texts, *differences(one, other), *differences(one, {})])
    assert one == same
    assert differences(one, other)


def test_numbers_flags_and_known_engine_values_are_not_redacted():
    settings = flatten(
        {
            "model": {"eps": 1e-5, "sections": [16, -24], "window": None, "rope_type": "yarn"},
            "cache": {"cache_dtype": "fp8_e4m3", "backend": Backend.FAST},
            "vllm_version": "0.36.0+cpu",
            "environment": {"VLLM_USE_X": "1"},
            "additional_config": {"fused": True},
        },
        [],
    ) | {"of_workers": "32 | not set"}
    assert shown(settings) == settings


def test_differences_describe_missing_and_redacted_settings():
    mine = shown(flatten({"a": 1, "b": "text", "c": None, "d": 1}, []))
    theirs = shown(flatten({"c": "text", "d": 2, "e": 3}, []))
    assert differences(mine, theirs) == [
        "a: 1 here, not set there",
        "b: set here, not set there",
        "c: set to different values",
        "d: 1, not 2",
        "e: not set here, 3 there",
    ]


@pytest.mark.parametrize(
    ("model", "rope", "depends"),
    [
        ("llama", {"rope_type": "llama3"}, False),
        ("qwen2", None, False),
        ("llama", {"rope_type": "longrope"}, True),
        ("llama", {"type": "dynamic"}, True),
        ("gemma3", {"full": {"rope_type": "new"}}, True),
        ("llama4", None, True),
    ],
)
def test_rope_is_assumed_to_depend_on_the_maximum_length_unless_known_not_to(model, rope, depends):
    settings = flatten({"hf": Some(model_type=model, rope_parameters=rope)}, [])
    assert rope_depends_on_length(settings) is depends


def test_the_log_names_the_settings_of_engines_with_the_same_weights():
    def engine(weights, settings):
        extra = ((WEIGHTS, weights), (SETTINGS, digest_of(settings)))
        return Fingerprint(model="m", dtype="f", block_tokens=1, layout="l", extra=extra)

    ours, theirs = {"rope": "1", "same": "0"}, {"rope": "2\x1b[2J", "same": "0"}
    mine, other, stranger = engine("w", ours), engine("w", theirs), engine("x", ours)
    records = {each.digest(): each for each in (mine, other, stranger)}
    (line,) = others_of_model(mine, records, {digest_of(s): s for s in (ours, theirs)})
    assert f"blocks of {other.digest()} are not shared: rope: 1, not 2\\x1b[2J" in line
    assert "harmless_settings" in line
    (line,) = others_of_model(mine, records)
    assert digest_of(theirs) in line
