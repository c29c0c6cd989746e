"""The rules of ``p2pkv.engine_fit``, on made-up engines. tests/engines holds real ones to them."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from p2pkv.adapters.sglang import internals
from p2pkv.engine_fit import RELIED_ON, Sources, changes, of_sglang
from p2pkv.engine_fit.rules import Contains, ContainsOnly, FitRule, Implements, Uses

Check = Callable[..., list[str]]


@pytest.fixture
def check(tmp_path: Path) -> Check:
    """Writes modules of the package ``engine``, and returns how they break a rule."""

    def check(rule: FitRule, version: tuple[int, ...] = (2,), **modules: str) -> list[str]:
        for name, source in {"__init__": "raise SystemExit('imported')", **modules}.items():
            (tmp_path / f"{name}.py").write_text(source)
        return changes([rule], Sources({"engine": tmp_path}), version)

    return check


@pytest.mark.parametrize(
    ("body", "change"),
    [
        ("def size(self): ...", ""),
        ("size: int", ""),
        ("if True:\n  size = 1", ""),
        ("def start(self):\n  self.other, self.size = 1, 2", ""),
        ("def start(self):\n  return self.size", "Pool.size is gone"),
        ("def start(self, other):\n  other.size = size = 1", "Pool.size is gone"),
        ("'size'  # size", "Pool.size is gone"),
    ],
)
def test_a_member_counts_only_where_it_is_defined(check: Check, body: str, change: str) -> None:
    found = check(Uses("engine.pool:Pool", "size"), pool=f"class Pool:\n {body}")
    assert found == ([change] if change else [])


@pytest.mark.parametrize(
    "pool",
    [
        "from engine.moved import Blocks as Pool",
        "from .moved import *\nPool = Blocks",
        "from . import moved\nclass Pool(moved.Blocks, dict): ...",
        "try:\n from engine.moved import Blocks as Pool\nexcept ImportError:\n Pool = None",
    ],
)
def test_a_class_that_has_moved_is_followed(check: Check, pool: str) -> None:
    rule = Uses("engine.pool:Pool", "size free")
    assert check(rule, pool=pool, moved="class Blocks:\n size = 1") == ["Pool.free is gone"]


@pytest.mark.parametrize(
    "modules",
    [{}, {"pool": ""}, {"pool": "from engine.b import Pool", "b": "from engine.pool import Pool"}],
    ids=["module", "class", "circle"],
)
def test_a_missing_class_or_module_is_reported_once(check: Check, modules: dict[str, str]) -> None:
    assert check(Uses("engine.pool:Pool", "size free"), **modules) == ["engine.pool.Pool is gone"]


def test_a_source_that_cannot_be_read_breaks_its_rule(check: Check) -> None:
    (change,) = check(Uses("engine.pool:Pool", "size"), pool="class Pool(")
    assert change.startswith("the source of Pool cannot be read (SyntaxError")


def test_a_native_module_passes_without_inspection(check: Check, tmp_path: Path) -> None:
    (tmp_path / "native.so").touch()
    assert check(Uses("engine.native:Bitmap", "set(index)")) == []


@pytest.mark.parametrize(
    ("call", "definition", "change"),
    [
        ("a, b=", "def f(self, a, new=1, *, b)", ""),
        ("a, b=", "def f(self, renamed, b=1)", ""),
        ("a, b=", "def f(self, *args, **keywords)", ""),
        ("a", "@staticmethod\n def f(a)", ""),
        ("a=, ...", "def f(self, new, a)", ""),
        ("a=, ...", "def f(self, **keywords)", "does not take a"),
        ("a, b", "def f(self, b, a)", "has b instead of a"),
        ("a, b", "def f(self, a)", "does not take b"),
        ("a, b=", "def f(self, a, c=1)", "does not take b"),
        ("a", "def f(self, a, *, new)", "needs new"),
        ("", "async def f(self)", "has become a coroutine"),
        ("", "@property\n def f(self)", "has become a property"),
    ],
)
def test_a_signature_change_is_reported_only_if_it_breaks_the_call(
    check: Check, call: str, definition: str, change: str
) -> None:
    found = check(Uses("engine.m:C", f"f({call})"), m=f"class C:\n {definition}: ...")
    assert found == ([f"C.f {change}"] if change else [])


def test_a_dataclass_constructor_is_checked_against_own_and_inherited_fields(check: Check) -> None:
    source = "class Base:\n job: int\n kind: ClassVar[int]\nclass Result(Base):\n {}"
    rule = Uses("engine.m", "Result(job)")
    assert check(rule, m=source.format("keys: list = field(default_factory=list)")) == []
    assert check(rule, m=source.format("keys: list = field()")) == ["engine.m.Result needs keys"]


@pytest.mark.parametrize(
    ("theirs", "ours", "fits"),
    [
        ("a, b=1", "a, b=2, c=3", True),
        ("a", "*args, **kwargs", True),
        ("a", "b", False),
        ("a, b", "b, a", False),
        ("a=1", "a", False),
        ("", "a", False),
        ("a, new=1", "a", False),
        ("*, a", "", False),
        ("**keywords", "", False),
    ],
)
def test_a_hook_must_accept_every_call_that_its_base_method_accepts(
    check: Check, theirs: str, ours: str, fits: bool
) -> None:
    source = f"class Base:\n def f(self, {theirs}): ...\nclass Ours:\n def f(self, {ours}): ..."
    found = check(Implements("engine.m:Base", by="engine.m:Ours"), m=source)
    assert [c.startswith("the hook Base.f has changed") for c in found] == ([] if fits else [True])


LOAD = "def load(self): ...\n "


@pytest.mark.parametrize(
    ("base", "version", "change"),
    [
        (LOAD + "def new(self): ...", (2,), ""),
        (LOAD + "@abc.abstractmethod\n def new(self): ...", (2,), "Base requires the new hook new"),
        ("def fetch(self): ...", (1, 9), ""),
        ("def fetch(self): ...", (2,), "the hook Base.load is gone"),
        ("async " + LOAD, (2,), "the hook Base.load has become a coroutine"),
        ("@property\n " + LOAD, (2,), "the hook Base.load has become an attribute"),
        ("@classmethod\n " + LOAD, (2,), "the hook Base.load has become a class method"),
    ],
)
def test_only_a_new_hook_with_a_default_is_no_change(
    check: Check, base: str, version: tuple[int, ...], change: str
) -> None:
    rule = Implements("engine.m:Base", "engine.m:Ours", own="figures", hooks_since={"load": (2,)})
    source = f"class Base:\n {base}\nclass Ours:\n {LOAD}def figures(self): ..."
    assert check(rule, version, m=source) == ([change] if change else [])


def test_a_rule_holds_for_its_versions_only(check: Check) -> None:
    rule = Uses("engine.gone", since=(1, 2), before=(2,))
    versions = (1, 1, 9), (1, 2), (1, 9), (2, 0)
    assert [bool(check(rule, version)) for version in versions] == [False, True, True, False]


def test_calls_within_the_engine_must_stay_and_keep_their_order(check: Check) -> None:
    rule = Contains("engine.m:start", ("a(", "b("))
    assert check(rule, m="def start():\n a()\n b()") == []
    assert check(rule, m="def start():\n b()\n a()") == ["start has changed the order of a(, b("]
    assert check(rule, m="def start():\n a()\nb()") == ["start no longer has `b(`"]


def test_a_name_that_the_adapter_does_not_know_is_a_change(check: Check) -> None:
    rule = ContainsOnly("engine.m", r"route\((\w+)", "Disk Tensor")
    assert check(rule, m="route(Disk)") == []
    assert check(rule, m="route(Net)") == ["engine.m has Net, which the adapter does not know"]
    assert check(rule, m="") == ["engine.m no longer has Disk or an equivalent"]


def test_implements_rules_name_existing_adapter_classes_and_hooks() -> None:
    ours = Sources({"p2pkv": Path(__file__).parents[1] / "p2pkv"})
    for adapters in RELIED_ON.values():
        for rule in (r for rules in adapters.values() for r in rules if isinstance(r, Implements)):
            _, hooks = rule.hooks(ours)
            assert hooks
            assert {*rule.own.split(), *rule.hooks_since} <= hooks.keys()


def test_every_request_that_reaches_sglangs_weight_updater_is_taken_for_an_update() -> None:
    writers = of_sglang.REQUESTS_THAT_WRITE.split()
    kinds = writers + of_sglang.REQUESTS_THAT_DO_NOT_WRITE.split()
    assert all(map(internals.TOUCHES_WEIGHTS, kinds))
    assert list(filter(internals.WRITES_WEIGHTS, kinds)) == writers
