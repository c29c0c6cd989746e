"""Writes the calls of AsyncClient from those of Client, or checks that they agree (--check).

The calls replace everything after MARKER in p2pkv/async_client.py. The imports and methods above it
are kept by hand. Writing needs ruff, which formats the result. The check compares syntax trees.
"""

from __future__ import annotations

import argparse
import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path(__file__).parent.parent / "p2pkv"
SOURCE, TARGET = PACKAGE / "client.py", PACKAGE / "async_client.py"

MARKER = "    # -- scripts/gen_async_client.py writes the rest of this file from client.py.\n"
BLOCKING_ONLY = {"report_usage", "offer_prompt", "touch_prompts", "removals"}
"""AsyncClient lacks these methods, and the special methods such as ``__getitem__``."""
WAITING = {"self._driver.run", "self._finish", "self._run_steps", "self._in_lanes"}
"""These functions block in Client, and are awaited in AsyncClient."""
DIRECT = ("self._direct.", "batch.begin")
"""The names of direct calls begin with one of these."""
TIME_SLICE = ("if self._driver.time_slice_is_over():", "    await self._driver.let_others_run()")
"""A direct call never yields to the event loop, so these lines precede each one."""
COALESCED = (
    "if type(done) is PartialResult and done.coalesced:",
    "    done = await done.coalesced",
)
"""A direct call may be queued for a batch instead, so these lines follow each one."""

Position = tuple[int, int]
"""A line number, and an offset in bytes within that line."""
Edit = tuple[Position, Position, str]
"""The text between the two positions is replaced with the string."""


def methods_of(source: str, name: str) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    (found,) = [n for n in ast.parse(source).body if getattr(n, "name", "") == name]
    return [n for n in found.body if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef)]


def start(node: ast.AST) -> Position:
    return node.lineno, node.col_offset


def end(node: ast.AST) -> Position:
    return node.end_lineno, node.end_col_offset


def before(node: ast.AST, text: str) -> Edit:
    return start(node), start(node), text


def called(node: ast.AST) -> str:
    """Returns the name of the function if the node is a call, and otherwise an empty string."""
    return ast.unparse(node.func) if isinstance(node, ast.Call) else ""


def edits_in(node: ast.AST, statement: ast.AST, awaited: set[str]) -> Iterator[Edit]:
    """Yields the edits that make ``node``, which is a part of ``statement``, asynchronous."""
    statement = node if isinstance(node, ast.stmt) else statement
    if isinstance(node, ast.For) and called(node.iter).startswith("self."):
        yield before(node, "async ")
    elif isinstance(node, ast.YieldFrom):
        yield start(node), end(node), f"for item in {ast.unparse(node.value)}: yield item"
    elif isinstance(node, ast.Attribute | ast.Subscript) and called(node.value) in awaited:
        yield before(node.value, "(")
        yield end(node.value), end(node.value), ")"
    elif called(node) in awaited:
        yield before(node, "await ")
    elif called(node).startswith(DIRECT):
        indent = "\n" + " " * statement.col_offset
        yield before(statement, indent.join(TIME_SLICE) + indent)
        yield end(statement), end(statement), indent + indent.join(COALESCED)
    for child in ast.iter_child_nodes(node):
        yield from edits_in(child, statement, awaited)


def asynchronous(source: str, method: ast.FunctionDef, awaited: set[str]) -> str:
    """Returns the text of a method of Client as a method of AsyncClient."""
    edits = [before(method, "async "), *edits_in(method, method, awaited)]
    if ast.get_docstring(method):
        docstring = method.body[0]
        edits.append((start(docstring), end(docstring), f'"""See ``Client.{method.name}``."""'))
    if ast.unparse(method.returns).startswith("Iterator["):
        edits.append(before(method.returns, "Async"))
    lines = source.encode().splitlines(keepends=True)[: method.end_lineno]
    first = min(node.lineno for node in [method, *method.decorator_list])

    def offset(position: Position) -> int:
        return sum(map(len, lines[first - 1 : position[0] - 1])) + position[1]

    text = b"".join(lines[first - 1 :])
    for begin, stop, new in sorted(edits, key=lambda edit: edit[0])[::-1]:
        text = text[: offset(begin)] + new.encode() + text[offset(stop) :]
    return text.decode()


def generated(source: str, target: str) -> str:
    """Returns what ``target`` should be, unformatted, given the text of client.py."""
    by_hand = target[: target.index(MARKER)]
    skipped = BLOCKING_ONLY | {method.name for method in methods_of(by_hand, "AsyncClient")}
    methods = [
        method
        for method in methods_of(source, "Client")
        if method.name not in skipped and not method.name.startswith("__")
    ]
    awaited = WAITING | {
        f"self.{method.name}"
        for method in methods
        if not ast.unparse(method.returns).startswith("Iterator[")
    }
    return by_hand + MARKER + "".join("\n" + asynchronous(source, m, awaited) for m in methods)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if outdated")
    only_checks = parser.parse_args().check
    present = TARGET.read_text()
    wanted = generated(SOURCE.read_text(), present)
    if not only_checks:
        TARGET.write_text(wanted)
        subprocess.run(["ruff", "format", "-q", TARGET], check=True)
    elif ast.dump(ast.parse(wanted)) != ast.dump(ast.parse(present)):
        sys.exit(f"{TARGET} is not up to date: run scripts/gen_async_client.py")


if __name__ == "__main__":
    main()
