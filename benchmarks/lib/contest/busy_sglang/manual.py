"""Reads the options of the manual's first command, so that the documented setup is measured."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any

PAGE = Path(__file__).resolve().parents[4] / "docs" / "sglang.md"
HICACHE_PAGE = PAGE.with_name("sglang-hicache.md")
LINKER_CONFIG = "unified_cache_external_linker_config"
BACKEND_CONFIG = "hicache_storage_backend_extra_config"

Options = dict[str, Any]
"""SGLang's options, by the names of its arguments. A flag has the value True."""


def options_in(command: str) -> Options:
    """Returns the options of a shell command. A value that is JSON is decoded."""
    options: Options = {}
    name = ""
    for word in shlex.split(command.replace("\\\n", " ")):
        if word.startswith("--"):
            name, _, word = word.removeprefix("--").partition("=")
            name = name.replace("-", "_")
            options[name] = _decoded(word) if word else True
        elif name:
            options[name] = _decoded(word)
    return options


def _decoded(word: str) -> Any:
    return json.loads(word) if re.match(r"[{\d]", word) else word


def first_command(page: Path = PAGE) -> Options:
    """Returns the options of a page's first command, without the model."""
    options = options_in(page.read_text().split("```")[1])
    del options["model_path"]
    return options


def words_of(options: Options) -> list[str]:
    words = []
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        text = value if isinstance(value, str) else json.dumps(value)
        words.append(flag if value is True else f"{flag}={text}")
    return words
