"""Draws the README's picture from the table of a busy vLLM in results.md.

Run it without arguments whenever that table has changed.
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).absolute().parents[2]
RESULTS, PICTURE = ROOT / "benchmarks/results.md", ROOT / "docs/images/busy-engine.svg"
WORKLOADS = (
    "conversations, tight memory",
    "conversations, hybrid model",
    "conversations, 200 waiting",
    "conversations, round robin",
    "conversations, ample memory",
)
STORES = {
    "`lazy_offload`": "vLLM's lazy_offload",
    "CPU offloading": "vLLM's CPU offloading",
    "ideal cache": "ideal: all memory on the GPU",
}
WIDTH, MARGIN, BARS_LEFT, BARS_WIDTH, ROWS_TOP, BAR_HEIGHT, GAP = 780, 20, 235, 400, 92, 22, 14
RATES_RIGHT, HITS_RIGHT = 690, WIDTH - MARGIN
BLUE, GREY, INK = "#0b57d0", "#d0d4d9", "#202124"


class Row(NamedTuple):
    """A row of the results. Its figures are medians, apart from the ratio's range."""

    store: str
    hit_percent: str
    thousand_tokens_per_s: str
    ratio: str
    """p2pkv's throughput over this store's. It is empty for p2pkv itself."""
    cpu_ms: str


def rows_of(page: str, workload: str) -> list[Row]:
    """Reads the row of p2pkv, and those of the other stores below it."""
    found = re.search(rf"\| {re.escape(workload)} \| p2pkv .*\n(\| \| .*\n)+", page)
    if not found:
        raise ValueError(f"{RESULTS.name} compares no stores for {workload!r}")
    rows = []
    for line in found[0].splitlines():
        store, hits, rate, ratio, _, _, cpu = (cell.strip() for cell in line.split("|")[2:-1])
        rows.append(Row(store, hits.split()[0], rate.split()[0], ratio, cpu.split()[0]))
    return rows


def text(x: int, y: int, words: str, size: int = 13, fill: str = INK, anchor: str = "start") -> str:
    style = f'font-size="{size}" fill="{fill}" text-anchor="{anchor}"'
    return f'<text x="{x}" y="{y}" {style}>{words}</text>'


def bar(y: int, width: float, store: str) -> list[str]:
    """The ideal cache is a limit and not a rival, so its bar is only an outline."""
    fill, ink = {"p2pkv": (BLUE, "white"), "ideal cache": ("white", INK)}.get(store, (GREY, INK))
    paint = f'fill="{fill}" stroke="{"#9aa0a6" if fill == "white" else fill}"'
    return [
        f'<rect x="{BARS_LEFT}" y="{y}" width="{width:.0f}" height="19" {paint}/>',
        text(BARS_LEFT + 8, y + 14, STORES.get(store, store), fill=ink),
    ]


def draw(page: str) -> str:
    """Returns SVG with a background of its own, so that it is legible on dark pages too."""
    workloads = {name: rows_of(page, name) for name in WORKLOADS}
    height = ROWS_TOP + sum(BAR_HEIGHT * len(rows) + GAP for rows in workloads.values())
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}"',
        f'viewBox="0 0 {WIDTH} {height}" font-family="sans-serif">',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="white"/>',
        text(MARGIN, 31, "Throughput of busy vLLM engines", 17),
        text(MARGIN, 52, "The GPU is simulated. Each workload has its own scale."),
        text(RATES_RIGHT, ROWS_TOP - 10, "tokens/s", anchor="end"),
        text(HITS_RIGHT, ROWS_TOP - 10, "hit rate", anchor="end"),
    ]
    y = ROWS_TOP
    for name, rows in workloads.items():
        parts.append(text(MARGIN, y + 15, name.capitalize()))
        rates = [float(row.thousand_tokens_per_s) for row in rows]
        for row, rate in zip(rows, rates, strict=True):
            parts += [
                *bar(y, BARS_WIDTH * rate / max(rates), row.store),
                text(RATES_RIGHT, y + 15, f"{rate:g}k", anchor="end"),
                text(HITS_RIGHT, y + 15, f"{row.hit_percent} %", anchor="end"),
            ]
            y += BAR_HEIGHT
        y += GAP
    return "\n".join([*parts, "</svg>\n"])


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    PICTURE.write_text(draw(RESULTS.read_text("utf-8")), "utf-8")
