"""Finds p2pkv's patches in a running engine, and in the adapter's list of them."""

import gc
import re
from pathlib import Path
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType

ROOT = Path(__file__).parents[2]


def listed(adapter, engines):
    """Returns the patches that the adapter's README lists for these kinds of engines."""
    text = (ROOT / "p2pkv/adapters" / adapter / "README.md").read_text()
    rows = re.findall(r"^\| `([\w.]+)` \| (.*?) \|", text, re.MULTILINE)
    return {patch for patch, where in rows if where in engines}


def made(package, model=None):
    """Returns our functions and our names in the package's modules, classes and objects."""
    gc.unfreeze()  # Engines hide the objects of their start from the collector.
    found = set()
    for holder in gc.get_objects():
        owner = "model" if holder is model else _name_in(package, holder)
        if owner is None:
            continue
        attributes = dict(getattr(holder, "__dict__", {}))
        for name, slot in vars(type(holder)).items():
            if isinstance(slot, MemberDescriptorType) and not name.startswith("__"):
                attributes[name] = getattr(holder, name, None)
        if owner.endswith("ConnectorFactory"):
            attributes.update(holder._registry)
        for name, value in attributes.items():
            if "p2pkv" in name.lower() or _is_our_function(value):
                found.add(f"{owner}.{name}")
    return found


def _name_in(package, holder):
    """Returns the name of a module or class of the package, or of an object's class."""
    kind = type(holder)
    if kind is ModuleType:
        module = name = vars(holder).get("__name__")
    else:
        named = holder if issubclass(kind, type) else kind
        module, name = named.__module__, named.__name__
    return name if isinstance(module, str) and module.partition(".")[0] == package else None


def _is_our_function(value):
    """Goes by the file of the code, since a wrapper has the name and module of what it wraps."""
    if type(value) in (MethodType, classmethod, staticmethod):
        value = value.__func__
    if type(value) is not FunctionType:
        return False
    return Path(value.__code__.co_filename).is_relative_to(ROOT / "p2pkv")
