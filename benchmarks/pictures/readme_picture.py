"""Draws the README's picture from the tables of the busy engines in results.md.

Run it without arguments whenever one of them has changed.
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).absolute().parents[2]
RESULTS, PICTURE = ROOT / "benchmarks/results.md", ROOT / "docs/images/busy-engine.svg"
LABELS = {
    "conversations on saturated engines": "Conversations, saturated",
    "200 waiting requests": "Conversations, long queue",
    "shared prefixes, two engines, round robin": "Shared prefixes, round robin",
    "stores of four times the cache": "Conversations, ample memory",
    "nothing to reuse, one engine, outputs of 512 tokens": "One engine, nothing to reuse",
}
"""The label of each workload that is drawn, by its name in the table."""
STORES = {
    "none": "no store",
    "vLLM's `lazy_offload`": "vLLM's lazy_offload",
}
WIDTH, MARGIN, BARS_LEFT, BARS_WIDTH, ROWS_TOP, BAR_HEIGHT, GAP = 720, 20, 245, 400, 72, 22, 14
BLUE, GREY, INK = "#0b57d0", "#d0d4d9", "#202124"


class Row(NamedTuple):
    store: str
    tokens_per_s: int
    ratio: str
    """p2pkv's throughput over this store's. It is empty for p2pkv itself."""


def rows_of(page: str, workload: str) -> list[Row]:
    """Reads the row of p2pkv, and those of the other stores below it."""
    found = re.search(rf"\| {re.escape(workload)} \| p2pkv .*\n(\| \| .*\n)+", page)
    if not found:
        raise ValueError(f"{RESULTS.name} compares no stores for {workload!r}")
    rows = []
    for line in found[0].splitlines():
        store, _, rate, ratio = (cell.strip() for cell in line.split("|")[2:6])
        rows.append(Row(store, int(rate.replace(",", "")), ratio.partition(" ")[0].strip("*")))
    return rows


def text(x: float, y: int, words: str, size: int = 13, fill: str = INK) -> str:
    return f'<text x="{x:.0f}" y="{y}" font-size="{size}" fill="{fill}">{words}</text>'


def bar(y: int, width: float, fill: str) -> str:
    return f'<rect x="{BARS_LEFT}" y="{y}" width="{width:.0f}" height="20" fill="{fill}"/>'


def draw(page: str) -> str:
    """Returns SVG with a background of its own, so that it is legible on dark pages too."""
    workloads = {label: rows_of(page, name) for name, label in LABELS.items()}
    height = ROWS_TOP + sum(BAR_HEIGHT * len(rows) + GAP for rows in workloads.values())
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}"',
        f'viewBox="0 0 {WIDTH} {height}" font-family="sans-serif">',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="white"/>',
        text(MARGIN, 31, "Prompt and output tokens a second, of all vLLM engines", 17),
        text(MARGIN, 52, "The GPU is simulated. Each workload has its own scale."),
    ]
    y = ROWS_TOP
    for label, rows in workloads.items():
        parts.append(text(MARGIN, y + 15, label, 14))
        for store, rate, _ in rows:
            width = BARS_WIDTH * rate / max(row.tokens_per_s for row in rows)
            fill, ink = (BLUE, "white") if store == "p2pkv" else (GREY, INK)
            parts += [
                bar(y, width, fill),
                text(BARS_LEFT + 8, y + 14, STORES.get(store, store), fill=ink),
                text(BARS_LEFT + width + 8, y + 15, f"{rate:,}"),
            ]
            y += BAR_HEIGHT
        y += GAP
    return "\n".join([*parts, "</svg>\n"])


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    PICTURE.write_text(draw(RESULTS.read_text("utf-8")), "utf-8")
