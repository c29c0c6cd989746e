"""The module paths and names of earlier releases still import."""

import importlib
import pickle
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

import p2pkv
from p2pkv._renamed import RENAMED
from p2pkv.adapters.nodes.circuit_breaker import NodeState
from p2pkv.membership.timer_coalescing import TimerCoalescer
from p2pkv.operations.routing import Router

PACKAGE = Path(p2pkv.__file__).parent
MODULES = [old for old in RENAMED if "." in old and old.islower()]
ATTRIBUTES = [old for old in RENAMED if "." in old and old not in MODULES]


@pytest.mark.parametrize("old", MODULES)
def test_each_old_path_is_found_without_a_file(old):
    assert find_spec(f"p2pkv.{old}").origin is None


def test_each_old_name_is_served_by_the_module_that_defines_its_successor():
    moved = {RENAMED[old] for old in MODULES}
    sources = ((path, path.read_text()) for path in PACKAGE.rglob("*.py"))
    serving = [s for path, s in sources if path.stem in moved or "keep_old_names(__name__)" in s]
    defined = set(re.findall(r"^(?:class |def |(?:\w+, )*)(\w+)", "".join(serving), re.MULTILINE))
    names = RENAMED.keys() - {*MODULES, *ATTRIBUTES, "chores"}
    assert {RENAMED[old] for old in names} - defined == set()


def test_each_old_attribute_has_a_successor_in_a_module_that_serves_it():
    sources = (path.read_text() for path in PACKAGE.rglob("*.py"))
    serving = "".join(source for source in sources if "keep_old_names(__name__)" in source)
    classes = dict(re.findall(r"^class (\w+)(.*\n(?: .*\n|\n)+)", serving, re.MULTILINE))
    for old in ATTRIBUTES:
        assert re.search(rf"\b{RENAMED[old]}\b", classes[old.partition(".")[0]]), old


def test_old_attributes_can_be_called_read_and_written():
    assert NodeState.AWAY is NodeState.UNAVAILABLE
    timers = TimerCoalescer(1, list, object())
    assert timers.for_chores == timers.for_background
    router = Router.__new__(Router)
    router.revision_heard = 7
    assert router.revision_heard == router.revision_seen == 7


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("lifecycle.keeping:Keeping", "lifecycle.warm_restart:WarmRestart"),
        ("chores.used_values:UsedValues", "background.recency_sync:RecencySync"),
        ("chores.scrub:Scrubber", "background.scrub:Scrubber"),
        ("transport.views:Lessor", "transport.views:ViewConnection"),
    ],
)
def test_an_old_name_is_the_same_object_as_the_new_one(old, new):
    (old_path, old_name), (new_path, new_name) = (f"p2pkv.{n}".split(":") for n in (old, new))
    module = importlib.import_module(old_path)
    assert module is importlib.import_module(new_path)
    assert module.__spec__.name == new_path
    assert pickle.loads(f"c{old_path}\n{old_name}\n.".encode()) is getattr(module, new_name)
    assert not hasattr(module, "Census")


@pytest.mark.parametrize("path", ["p2pkv.nothing", "p2pkv.chores.nothing", "chores"])
def test_other_paths_are_not_found(path):
    assert find_spec(path) is None


@pytest.mark.processes
def test_every_form_of_import_works_in_a_new_program():
    program = """
import p2pkv.placement.census
from p2pkv.chores import keying
from p2pkv.server.linger import Linger
from p2pkv.transport.views import *
p2pkv.placement.census.Census, keying.tenant_versions, Lessor
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)
