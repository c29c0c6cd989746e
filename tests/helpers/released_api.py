"""Records the signatures that a release has offered to programs, and checks today's against them.

A release offers what an ``__all__`` lists, and what its manual or examples use, with the public
members of those classes. To add a release, run this in its checkout, with the engines importable:

    python tests/helpers/released_api.py
"""

import ast
import inspect
import re
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

RECORD = Path(__file__).with_suffix(".txt")
OPTIONAL = {"vllm", "sglang", "lmcache", "torch"}


def offered_paths(checkout):
    for file in checkout.glob("p2pkv/**/*.py"):
        module = ".".join(file.relative_to(checkout).with_suffix("").parts)
        module = module.removesuffix(".__init__")
        if re.search(r"(?m)^__all__", file.read_text()):
            yield from (f"{module}.{name}" for name in import_module(module).__all__)
    pages = [checkout / "README.md", *checkout.glob("docs/*.md"), *checkout.glob("examples/*.py")]
    text = "\n".join(page.read_text() for page in pages)
    for statement in re.findall(r"from p2pkv[\w.]* import (?:\([^)]*\)|[\w, ]*\w)", text):
        (node,) = ast.parse(statement).body
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    for path in re.findall(r"(?<![\w/.])p2pkv(?:\.[a-zA-Z]\w*)+", text):
        with suppress(ImportError, AttributeError):  # It may be the name of a file or a logger.
            value = resolve_name(path)
            yield path
            if inspect.ismodule(value) and f"::: {path}\n" in text:
                own = (n for n, v in vars(value).items() if getattr(v, "__module__", "") == path)
                yield from (f"{path}.{name}" for name in own if name[0] != "_")


def described(path):
    """Yields a line for the object, and for each public member that p2pkv gives its class."""
    value = resolve_name(path)
    yield path + _parameters(value)
    for base in value.__mro__ if inspect.isclass(value) else ():
        for name in vars(base) if base.__module__.startswith("p2pkv") else ():
            if name[0] != "_" and hasattr(value, name):
                yield f"{path}.{name}{_parameters(getattr(value, name))}"


def _parameters(value):
    """Returns a signature without its types and default values, as in ``(key, *, ttl=0)``."""
    is_ours = (getattr(value, "__module__", None) or "").startswith("p2pkv")
    with suppress(TypeError, ValueError):
        if is_ours and not hasattr(value, "__members__"):  # An enum's depends on Python's version.
            bare = [
                p.replace(annotation=p.empty, default=p.empty if p.default is p.empty else 0)
                for p in inspect.signature(value).parameters.values()
            ]
            return str(inspect.Signature(bare))
    return ""


def check_calls(parameters, function):
    """Raises TypeError unless the function takes every call that these parameters took."""
    if inspect.isclass(function) and issubclass(function, Exception):
        function = partial(function.__init__, None)  # The class itself may have no signature.
    old, new = ast.parse(f"def f{parameters}: pass").body[0].args, inspect.signature(function)
    positional = [each.arg for each in old.posonlyargs + old.args]
    keywords = {
        each.arg: default for each, default in zip(old.kwonlyargs, old.kw_defaults, strict=True)
    }
    required = positional[: len(positional) - len(old.defaults)]
    new.bind(*required, **{name: 0 for name in keywords if keywords[name] is None})
    keywords |= {"any_other": 0} if old.kwarg else {}
    new.bind(*old.posonlyargs, **{each.arg: 0 for each in old.args}, **keywords)
    new.bind(*positional, *range(20 if old.vararg else 0), **keywords)
    order = [p.name for p in new.parameters.values() if p.kind <= p.POSITIONAL_OR_KEYWORD]
    if moved := [
        name for at, name in enumerate(positional) if name in order and order.index(name) != at
    ]:
        raise TypeError(f"{moved} have moved")


def breaks(prefix="", optional=OPTIONAL):
    """Yields the names that are gone or reject a call, except for lack of an optional package."""
    for line in RECORD.read_text().splitlines():
        path, parameters = re.fullmatch(r"([\w.]+)(.*)", line).groups()
        try:
            if path.startswith(prefix):
                value = _resolve(path)
                if parameters:
                    check_calls(parameters, value)
        except (ImportError, AttributeError, TypeError) as error:
            if getattr(error.__cause__ or error, "name", None) not in optional:
                yield f"{line}: {error}"


def _resolve(path):
    """Unlike ``resolve_name``, this does not hide why a module cannot be imported."""
    parent, _, name = path.rpartition(".")
    if parent and (hasattr(owner := _resolve(parent), name) or not inspect.ismodule(owner)):
        return getattr(owner, name)
    return import_module(path)


if __name__ == "__main__":
    lines, seen = set(RECORD.read_text().splitlines()), set()
    # A class that several modules export has its members listed under its shortest path.
    for path in sorted(set(offered_paths(Path.cwd())), key=lambda path: (len(path), path)):
        lines.update([path] if id(resolve_name(path)) in seen else described(path))
        seen.add(id(resolve_name(path)))
    RECORD.write_text("".join(f"{line}\n" for line in sorted(lines)))
