"""Finds what p2pkv has changed in the vLLM of this process, without asking p2pkv.

This module imports nothing of p2pkv, so that it can tell what an engine has imported.
"""

import gc
import re
import sys
from pathlib import Path
from types import FunctionType, MethodType, ModuleType

ROOT = Path(__file__).parents[2]
OF_THE_PLUGIN = ("the plugin",)
OF_THE_ENCODER = (*OF_THE_PLUGIN, "any adapter")
OF_THE_TIER = (*OF_THE_ENCODER, "connector, tier")
OF_THE_CONNECTOR = (*OF_THE_TIER, "connector")
OF_WINDOWS = ("connector, tier, and such layers",)
ON_INPUTS = "MultiModalKwargsItem.p2pkv_digest"
"""Only an engine that has served a multimodal input has this patch."""


def listed(engines):
    """Returns the patches that the manual lists for these kinds of engines."""
    page = (ROOT / "docs/vllm-patches.md").read_text()
    rows = re.findall(r"^\| `([\w.]+)` \| (.*?) \|", page, re.MULTILINE)
    return {patch for patch, where in rows if where in engines}


def made(llm):
    """Returns what vLLM's modules, classes and objects have of ours: functions, and new names."""
    model = llm.llm_engine.engine_core.engine_core.model_executor.driver_worker.get_model()
    gc.unfreeze()  # vLLM hides the objects of its start from the collector.
    found = set()
    for holder in gc.get_objects():
        owner = "model" if holder is model else _name_in_vllm(holder)
        if owner is None:
            continue
        attributes = dict(getattr(holder, "__dict__", {}))
        if owner.endswith("ConnectorFactory"):
            attributes.update(holder._registry)
        for name, value in attributes.items():
            if "p2pkv" in name.lower() or _is_our_function(value):
                found.add(f"{owner}.{name}")
    return found


def _name_in_vllm(holder):
    """Returns the name of a module or class of vLLM, or of an object's class, or else None."""
    kind = type(holder)
    if kind is ModuleType:
        module = name = vars(holder).get("__name__")
    else:
        named = holder if issubclass(kind, type) else kind
        module, name = named.__module__, named.__name__
    return name if isinstance(module, str) and module.partition(".")[0] == "vllm" else None


def _is_our_function(value):
    """Goes by the file of the code, since a wrapper has the name and module of what it wraps."""
    if type(value) in (MethodType, classmethod, staticmethod):
        value = value.__func__
    if type(value) is not FunctionType:
        return False
    return Path(value.__code__.co_filename).is_relative_to(ROOT / "p2pkv")


def imported(llm):
    return {name for name in sys.modules if name.partition(".")[0] == "p2pkv"}
