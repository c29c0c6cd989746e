"""Configurations as flat names and texts."""

import enum
import functools
from dataclasses import dataclass, field
from types import SimpleNamespace as Some

import msgspec
import numpy
import pytest

from p2pkv.adapters.announcing import SETTINGS, WEIGHTS, others_of_model
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.settings import digest_of, flatten, rope_depends_on_length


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


def test_every_field_counts_unless_it_is_named_harmless():
    config = Config()
    config.added_next_month, config.itself = (1.5, "x"), config
    assert config.derived == 80
    assert flatten({"c": config}, ["*.port", "c.layers.1"]) == {
        "c.backend": "FAST", "c.layers.0.window": "4", "c.kinds": "['a', 'b']",
        "c.request.rank": "8", "c.added_next_month": "[1.5, 'x']",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (1, "1"), (None, "None"), (None, {}), (1, 1.0), (["a", "b"], ["a, b"]), ([1, 2], [2, 1]),
        ("x" * 500 + "a", "x" * 500 + "b"), (numpy.eye(99)[50], numpy.eye(99)[51]),
        ("\ud800", "\ud801"),
    ],
)  # fmt: skip
def test_other_values_have_other_digests(one, other):
    assert digest_of(flatten({"v": one}, [])) != digest_of(flatten({"v": other}, []))


def test_the_address_of_an_object_does_not_count():
    made = [{"f": lambda: 1, "o": object()} for _ in range(2)]
    assert flatten(made[0], []) == flatten(made[1], [])


def test_secrets_count_but_are_not_shown():
    def flat(secret):
        return flatten({"aws_secret": secret, "api_key": [secret], "url": f"s3://u:{secret}@h"}, [])

    assert "hunter2" not in str(flat("hunter2"))
    assert not set(flat("hunter2").values()) & set(flat("hunter3").values())


@pytest.mark.parametrize(
    ("model", "rope", "depends"),
    [
        ("llama", {"rope_type": "llama3"}, False), ("qwen2", None, False),
        ("llama", {"rope_type": "longrope"}, True), ("llama", {"type": "dynamic"}, True),
        ("gemma3", {"full": {"rope_type": "new"}}, True), ("llama4", None, True),
    ],
)  # fmt: skip
def test_the_maximum_length_counts_unless_model_and_rope_are_known(model, rope, depends):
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
    (line,) = others_of_model(mine, records)
    assert digest_of(theirs) in line
