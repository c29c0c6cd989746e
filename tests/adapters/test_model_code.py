"""Which source files of a model count for the fingerprint.

The tests with real engines are in tests/engines/test_*_model_code.py.
"""

import base64
import hashlib
import importlib
import os
import runpy
import sys

import pytest

from p2pkv.adapters.fingerprint import model_code

LAYER = "class Layer:\n    def forward(self):\n        return {}\n"


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Has an installed engine with one model."""
    (tmp_path / "engine").mkdir()
    (tmp_path / "engine/__init__.py").write_text("__version__ = '1.2+cpu'")
    (tmp_path / "engine/model.py").write_text(LAYER.format(1))
    digest = base64.urlsafe_b64encode(hashlib.sha256(LAYER.format(1).encode()).digest())
    (tmp_path / "engine_cpu-1.2.dist-info").mkdir()
    record = f"engine/model.py,sha256={digest.decode().rstrip('=')},44\n"
    (tmp_path / "engine_cpu-1.2.dist-info/RECORD").write_text(record)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for name in [name for name in sys.modules if name.startswith(("engine", "plugin", "transf"))]:
        if str(tmp_path) in str(vars(sys.modules[name]).get("__file__")):
            del sys.modules[name]


def settings(*layers, since_ns=None):
    return model_code.settings_of(layers, importlib.import_module("engine"), since_ns)


def layer(module):
    importlib.invalidate_caches()
    return importlib.import_module(module).Layer()


def test_the_engines_own_file_counts_only_once_it_is_edited(site):
    own = layer("engine.model")
    assert settings(own) == {}
    (site / "engine/model.py").write_text(LAYER.format(2))
    assert list(settings(own)) == ["code.engine.model"]


def test_the_record_of_another_release_vouches_for_nothing(site):
    (site / "engine_cpu-1.2.dist-info").rename(site / "engine_cpu-1.20.dist-info")
    assert list(settings(layer("engine.model"))) == ["code.engine.model"]


def test_base_classes_and_quantization_methods_count(site):
    (site / "plugin_base.py").write_text(LAYER.format(1))
    (site / "plugin_quant.py").write_text(LAYER.format(2))
    (site / "plugin.py").write_text("import plugin_base\nclass Layer(plugin_base.Layer): pass")
    made = layer("plugin")
    made.quant_method = layer("plugin_quant")
    before = settings(made)
    assert sorted(before) == ["code.plugin", "code.plugin_base", "code.plugin_quant"]
    assert settings(made) == before
    (site / "plugin_base.py").write_text(LAYER.format(3))
    assert settings(made) != before


def test_a_class_from_a_file_that_is_no_module_counts(site):
    (site / "loose.py").write_text(LAYER.format(1))
    made = runpy.run_path(str(site / "loose.py"), run_name="loose")["Layer"]()
    before = settings(made)
    assert before == settings(made) != {}
    (site / "loose.py").write_text(LAYER.format(2))
    assert settings(made) != before


def test_remote_code_is_identified_whatever_the_models_path(site):
    for folder in ("a", "b"):
        (site / "transformers_modules" / folder).mkdir(parents=True)
        (site / "transformers_modules" / folder / "modeling.py").write_text(LAYER.format(1))
    a, b = (settings(layer(f"transformers_modules.{f}.modeling"), since_ns=0) for f in "ab")
    sys.modules.pop("transformers_modules")
    assert a == b != {}


@pytest.mark.parametrize("spoil", [os.utime, os.unlink])
def test_a_file_that_changed_after_the_launch_matches_no_engine(site, spoil):
    (site / "plugin.py").write_text(LAYER.format(1))
    os.utime(site / "plugin.py", ns=(0, 1))
    made = layer("plugin")
    assert settings(made, since_ns=2) == settings(made, since_ns=2)
    spoil(site / "plugin.py")
    assert settings(made, since_ns=2) != settings(made, since_ns=2)
