"""Draws the README's picture from the tables of the busy engines in results.md.

Run it without arguments whenever one of them has changed.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).absolute().parents[2]
RESULTS, PICTURE = ROOT / "benchmarks/results.md", ROOT / "docs/images/busy-engine.svg"
LABELS = {
    "conversations of 1.7 times the caches": "Conversations, sticky routing",
    "the prefixes go to two engines by turns": "Shared prefixes, round robin",
    "two engines with sticky routing": "Shared prefixes, sticky routing",
    "25 prefixes of 8,000 tokens": "Shared prefixes, one engine",
    "nothing to reuse, answers of 512 tokens": "One engine, nothing to reuse",
}
"""The label of each workload that is drawn, by its name in the table."""
WIDTH, MARGIN, BARS_LEFT, BARS_WIDTH, ROWS_TOP, ROW_HEIGHT = 720, 20, 245, 400, 72, 58
BLUE, GREY, INK = "#0b57d0", "#d0d4d9", "#202124"


class Comparison(NamedTuple):
    """p2pkv's throughput over that of another store: the median and the range of the runs."""

    label: str
    other: str
    ratio: float
    least: float
    most: float


def comparisons(page: str) -> list[Comparison]:
    """Reads each workload's ratio from p2pkv's row, and the other store from the row below."""
    found = []
    for workload, label in LABELS.items():
        ours = rf"\| {re.escape(workload)} \| p2pkv \|.*\*\*([\d.]+)\*\* \(([\d.]+)–([\d.]+)\).*\n"
        rows = re.search(ours + r"\| \| (.+?) \|", page)
        if not rows:
            raise ValueError(f"{RESULTS.name} has no two rows with a ratio for {workload!r}")
        *figures, other = rows.groups()
        found.append(Comparison(label, other.replace("none", "no store"), *map(float, figures)))
    return found


def text(x: float, y: int, words: str, size: int = 13, fill: str = INK) -> str:
    return f'<text x="{x:.0f}" y="{y}" font-size="{size}" fill="{fill}">{words}</text>'


def bar(y: int, width: float, fill: str) -> str:
    return f'<rect x="{BARS_LEFT}" y="{y}" width="{width:.0f}" height="20" fill="{fill}"/>'


def draw(rows: list[Comparison]) -> str:
    """Returns SVG with a background of its own, so that it is legible on dark pages too."""
    height = ROWS_TOP + ROW_HEIGHT * len(rows)
    unit = BARS_WIDTH / max(1, *(row.most for row in rows))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}"',
        f'viewBox="0 0 {WIDTH} {height}" font-family="sans-serif">',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="white"/>',
        text(MARGIN, 31, "Relative throughput of a busy vLLM", 17),
        text(MARGIN, 52, "A sleep stands for the GPU. Bars are medians, and lines span all runs."),
    ]
    for number, row in enumerate(rows):
        y = ROWS_TOP + ROW_HEIGHT * number
        left, right = BARS_LEFT + unit * row.least, BARS_LEFT + unit * row.most
        parts += [
            text(MARGIN, y + 26, row.label, 14),
            bar(y, unit * row.ratio, BLUE),
            text(BARS_LEFT + 8, y + 14, "p2pkv", fill="white"),
            f'<path d="M{left:.0f} {y + 10}H{right:.0f}" stroke="{INK}" stroke-width="2"/>',
            text(right + 8, y + 15, f"{row.ratio:.2f}×", 15, BLUE),
            bar(y + 22, unit, GREY),
            text(BARS_LEFT + 8, y + 36, row.other),
        ]
    return "\n".join([*parts, "</svg>\n"])


if __name__ == "__main__":
    PICTURE.write_text(draw(comparisons(RESULTS.read_text("utf-8"))), "utf-8")
