"""The signatures that docs/api.md shows change only on purpose.

To accept a change, give it an upgrade step if it can break a program, and run this file.
"""

import inspect
import re
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name

PAGE = Path(__file__).parents[1] / "docs" / "api.md"
RECORD = Path(__file__).with_name("api.txt")


def is_ours(value):
    return (getattr(value, "__module__", None) or "").startswith("p2pkv")


def parameters(value):
    """Returns a signature without its types and default values, as in ``(key, *, ttl=...)``."""
    with suppress(TypeError, ValueError):
        if is_ours(value) and not hasattr(value, "__members__"):  # An enum's depends on Python.
            bare = [
                p.replace(annotation=p.empty, default=p.empty if p.default is p.empty else ...)
                for p in inspect.signature(value).parameters.values()
            ]
            return str(inspect.Signature(bare)).replace("Ellipsis", "...")
    return ""


def members(value, options):
    if chosen := re.search(r"(?<!_)members: (false|\[.*?\])", options, re.DOTALL):
        return re.findall(r"\w+", chosen[1].removeprefix("false"))
    if inspect.ismodule(value):
        names = [
            n for n, v in vars(value).items() if getattr(v, "__module__", "") == value.__name__
        ]
    else:
        bases = filter(is_ours, value.__mro__) if inspect.isclass(value) else ()
        names = [name for base in bases for name in vars(base)]
    hidden = ["^_", *re.findall(r'"!(.*?)"', options)]
    return sorted({name for name in names if not any(re.search(h, name) for h in hidden)})


def signatures(path, options=""):
    value = resolve_name(path)
    yield path + parameters(value)
    for name in members(value, options):
        member = getattr(value, name, None)
        if inspect.ismodule(value):
            yield from signatures(f"{path}.{name}")
        else:
            yield f"{path}.{name}{parameters(member)}"


def shown():
    entries = re.findall(r"^::: (\S+)\n((?:    .*\n)*)", PAGE.read_text(), re.MULTILINE)
    return [line for entry in entries for line in signatures(*entry)]


def test_the_documented_signatures_are_the_recorded_ones():
    assert shown() == RECORD.read_text().splitlines()


if __name__ == "__main__":
    RECORD.write_text("".join(f"{line}\n" for line in shown()))
