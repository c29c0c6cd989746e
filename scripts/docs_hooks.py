"""MkDocs hooks that give the site the repository's layout, so that links work in both.

The navigation is read from docs/README.md. The site contains every file that its links lead to,
including those outside docs/. ``DefaultValues`` extends the generator of the API reference.
"""

from __future__ import annotations

import posixpath
import re
from importlib import import_module
from pathlib import Path

import griffe
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parent.parent
INDEX = "docs/README.md"
API = "docs/api.md"


def links(page: str, text: str) -> list[tuple[str, str]]:
    """Returns the label of each relative link in a page's text, and its path from the root."""
    found = re.findall(r"\[([^\]]*)\]\((?!https?:)([^)#]+)", text)
    folder = posixpath.dirname(page)
    return [(label, posixpath.normpath(posixpath.join(folder, path))) for label, path in found]


def navigation(text: str, level: int = 2) -> list[dict[str, object]]:
    """Turns the headings of the index into sections, and its links into their pages."""
    start, *sections = re.split(rf"^{'#' * level} (.*)", text, flags=re.MULTILINE)
    titled = zip(sections[::2], sections[1::2], strict=True)
    pages = [{label: path} for label, path in links(INDEX, start)]
    return [*pages, *({title: navigation(body, level + 1)} for title, body in titled)]


def on_config(config: MkDocsConfig) -> None:
    config.nav = [*navigation((ROOT / INDEX).read_text()), {"Index": INDEX}]


def on_files(files: Files, config: MkDocsConfig) -> Files:
    site = Files([file for file in files if file.src_dir != config.docs_dir])  # the theme's files
    pending = [INDEX, *config.extra_css]
    while pending:
        path = pending.pop()
        if path not in site.src_uris and (ROOT / path).is_file():
            site.append(File(path, str(ROOT), config.site_dir, config.use_directory_urls))
            if path.endswith(".md"):
                pending += [target for _, target in links(path, (ROOT / path).read_text())]
    return site


def literal(default: griffe.Expr | str | None, module: str) -> griffe.Expr | str | None:
    """Replaces the name of a module's constant with its value."""
    if not isinstance(default, griffe.ExprName):
        return default
    value = getattr(import_module(module), default.name, None)
    return repr(value) if isinstance(value, str | int | float) else default


class DefaultValues(griffe.Extension):
    """Shows a default as its value, where the source names a constant."""

    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        for path in re.findall(r"^::: p2pkv\.(\S+)", (ROOT / API).read_text(), re.MULTILINE):
            self._resolve(pkg[path])

    def _resolve(self, parent: griffe.Object | griffe.Alias) -> None:
        for member in parent.all_members.values():
            if parent.is_module and member.is_alias:  # an import
                continue
            if member.is_class:
                self._resolve(member)
            elif member.is_function:
                for parameter in member.parameters:
                    parameter.default = literal(parameter.default, member.module.path)
            elif member.is_attribute:
                member.value = literal(member.value, member.module.path)
