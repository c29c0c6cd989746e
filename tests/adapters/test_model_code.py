"""Which source files of a model count for the fingerprint.

The tests with real engines are in tests/engines/test_*_model_code.py.
"""

import base64
import hashlib
import importlib
import os
import py_compile
import runpy
import shutil
import sys
from unittest import mock

import pytest

from p2pkv.adapters.fingerprint import companions, model_code
from p2pkv.adapters.fingerprint.checkpoints import UnknownWeights
from p2pkv.testing.waiting import wait_for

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
        if str(tmp_path) in str(vars(sys.modules[name]).get("__spec__")):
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


def plugin_in(folder):
    """Writes a package whose layer calls a function in another file."""
    (folder / "models").mkdir(parents=True)
    (folder / "__init__.py").touch()
    (folder / "models/own.py").write_text(LAYER.format(1))
    (folder / "helpers.py").write_text("def scale(): return 1")
    return folder


@pytest.mark.parametrize("file", ["helpers.py", "models/new.py", "_kernels.so", "rope.cu"])
def test_all_code_in_a_plugins_package_counts(site, file):
    package, made = plugin_in(site / "plugin"), layer("plugin.models.own")
    before = settings(made)
    assert list(before) == ["code.plugin"]
    (package / "run.log").write_text("started")
    (package / "loop").symlink_to(package)
    assert settings(made) == before
    (package / file).write_text("corrected")
    assert settings(made) != before


def test_other_projects_in_a_namespace_package_do_not_count(site):
    package, made = plugin_in(site / "plugins/ours"), layer("plugins.ours.models.own")
    before = settings(made)
    plugin_in(site / "plugins/theirs")
    assert settings(made) == before
    (package / "helpers.py").write_text("corrected")
    assert settings(made) != before


def launch(site):
    """Returns a time after all earlier changes of files, and before all later ones."""

    def file_time():
        (site / "clock").write_text("tick")
        return (site / "clock").stat().st_ctime_ns

    now = file_time()
    wait_for(lambda: file_time() > now, "the clock of the file system stands still")
    return now


def copy_with_times(source):
    return lambda site: shutil.copy2(site / "next" / source, site / source)


def swap_folders(site):
    (site / "plugin").rename(site / "former")
    (site / "next/plugin").rename(site / "plugin")


def link_to_next(site):
    (site / "plugin").rename(site / "former")
    (site / "plugin").symlink_to(site / "next/plugin")


@pytest.mark.parametrize(
    ("module", "roll_out"),
    [
        ("plugin_file", copy_with_times("plugin_file.py")),
        ("plugin_file", lambda site: os.unlink(site / "plugin_file.py")),
        ("plugin.models.own", copy_with_times("plugin/helpers.py")),
        ("plugin.models.own", swap_folders),
        ("plugin.models.own", link_to_next),
        ("engine.model", copy_with_times("engine/model.py")),
    ],
    ids=["copied", "deleted", "copied_helper", "renamed", "linked", "reverted"],
)
def test_code_that_changed_after_the_launch_matches_no_engine(site, module, roll_out, caplog):
    shutil.copytree(site / "engine", site / "next/engine")
    for folder in (site, site / "next"):
        plugin_in(folder / "plugin")
        (folder / "plugin_file.py").write_text(LAYER.format(1))
    since_ns, made = launch(site), layer(module)
    assert settings(made, since_ns=since_ns) == settings(made, since_ns=since_ns)
    roll_out(site)
    assert settings(made, since_ns=since_ns) != settings(made, since_ns=since_ns)
    assert "cannot identify the model's code" in caplog.text


def test_bytecode_and_links_that_appear_during_a_start_change_nothing(site):
    package = plugin_in(site / "plugin")
    layers = layer("plugin.models.own"), layer("engine.model")
    before, since_ns = settings(*layers), launch(site)
    py_compile.compile(package / "models/own.py", package / "models/__pycache__/new.pyc")
    os.utime(package, ns=(1, 1))  # This is what overlayfs does to the folders above a new file.
    os.link(site / "engine/model.py", site / "another_environment")
    assert settings(*layers, since_ns=since_ns) == before


def missing_folder():
    raise UnknownWeights("it is not in the cache")


@pytest.mark.parametrize("spoil", ["unreadable", "replaced", "not_found"])
def test_a_models_other_files_match_no_engine_unless_they_are_identified(tmp_path, spoil, caplog):
    (file := tmp_path / "preprocessor_config.json").write_text("{}")
    since_ns = launch(tmp_path)

    def digests(find_folder=lambda: tmp_path):
        return companions.of_model(find_folder, code=False, since_ns=since_ns)

    assert digests() == digests() == {file.name: mock.ANY}
    if spoil == "unreadable":
        (tmp_path / "quantize_config.json").symlink_to("gone")
    elif spoil == "replaced":
        os.utime(file, ns=(1, 1))
    where = [missing_folder] if spoil == "not_found" else []
    assert digests(*where) != digests(*where)
    assert "cannot identify the model's files" in caplog.text
