"""Reads the sizes in the tables of docs/models.md."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "models.md"


def sizes(engine):
    """Returns the size of each model that has one for the engine, "vLLM" or "SGLang"."""
    found = {}
    for table in re.findall(r"(?m)(?:^\|.*\n)+", PAGE.read_text()):
        header, _, *rows = ([c.strip() for c in row.split("|")[1:-1]] for row in table.splitlines())
        for row in rows:
            if size := dict(zip(header, row, strict=True)).get(f"size in {engine}"):
                found[row[0]] = size
    return found


def documented(family, engine):
    return sizes(engine).get(family)


def size_cell(token_bytes, state_bytes=0):
    """Formats the size of a token, and that of a recurrent state or sliding window."""
    state = f" + {state_bytes / 2**20:.0f} MiB" if state_bytes else ""
    return f"{token_bytes / 1024:.1f} KiB{state}"
