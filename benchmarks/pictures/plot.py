"""Plots the results of ``peers.py``, ``engines.py`` or ``fleet.py``.

    pip install '.[bench]'
    python benchmarks/run.py pictures/plot.py out.json            # writes PNG files to docs/images

For ``peers.py``, it plots batch bandwidth by value size, single-call latency, and p2pkv's
throughput relative to the best other store. For ``engines.py``, it plots each request's time to
first token. For ``fleet.py``, it plots each placement's hit rate, or with ``--events`` the hits
during a rolling restart.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    from lib.needs import require

    require("matplotlib", description=__doc__)

import matplotlib
from lib.compare.report import against_peers, human, is_ours, place_of, title

matplotlib.use("Agg")
from matplotlib import pyplot

Row = dict[str, Any]
IMAGES = Path(__file__).parents[2] / "docs" / "images"
OURS = {
    "p2pkv-auto": "#b3261e",
    "p2pkv-tcp": "#e8710a",
    "p2pkv-zmq": "#e8b30a",
    "p2pkv-ucx": "#8e24aa",
}
PEERS = {
    "mooncake-shm": "#0b57d0",
    "mooncake-tcp": "#669df6",
    "redis-unix": "#137333",
    "redis": "#5bb974",
    "memcached-pylibmc": "#5f6368",
    "memcached-pymemcache": "#9aa0a6",
}
LIMITS = {"memcpy": "#202124", "socket": "#bdc1c6"}
COLORS = OURS | PEERS | LIMITS
ARMS = {
    "none": ("#5f6368", "x"),
    "p2pkv": ("#b3261e", "o"),
    "mooncake-tcp": ("#669df6", "D"),
    "p2pkv-tcp": ("#e8710a", "."),
    "lmcache": ("#137333", "s"),
    "lmcache-driven": ("#5bb974", "P"),
    "mooncake": ("#0b57d0", "^"),
    "offloading": ("#00838f", "v"),
}
"""The colour and the marker of each arm of ``engines.py``."""
FLEET_ARMS = {
    "host": "writer's host, one copy",
    "hash": "by hash, one copy",
    "hash-2": "by hash, two copies",
    "alone": "no sharing",
}
READS = ("batch_get_into", "batch_get")
"""A store's best call for reading a batch is drawn."""


def of_part(rows: Sequence[Row], part: str) -> list[Row]:
    return [row for row in rows if row["part"] == part]


def best_by_size(
    rows: Sequence[Row], workloads: Sequence[str], field: str
) -> dict[str, dict[int, float]]:
    """For each store the best of the workloads at each size; a rate, or a time if it ends in us."""
    better = min if field.endswith("us") else max
    found: dict[str, dict[int, float]] = {}
    for row in rows:
        if row["workload"] in workloads:
            sizes = found.setdefault(row["store"], {})
            size, value = row["size_bytes"], row[field]
            sizes[size] = better(sizes.get(size, value), value)
    return found


def lines(axes: Any, found: dict[str, dict[int, float]], label: str) -> None:
    for store in [s for s in COLORS if s in found]:
        sizes = sorted(found[store])
        style = "--" if store in LIMITS else "-"
        width = 2.4 if is_ours(store) else 1.4
        axes.plot(
            sizes,
            [found[store][s] for s in sizes],
            style,
            color=COLORS[store],
            linewidth=width,
            marker="o",
            markersize=4,
            label=store,
        )
    every = sorted({size for sizes in found.values() for size in sizes})
    axes.set_xscale("log", base=2)
    axes.set_xticks(every, [human(size) for size in every])
    axes.minorticks_off()
    axes.set_yscale("log")
    axes.yaxis.set_major_formatter("{x:g}")
    axes.set_ylabel(label)
    axes.grid(True, which="both", axis="y", alpha=0.25)
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)


def bandwidth(rows: Sequence[Row]) -> Any:
    figure, (reads, writes) = pyplot.subplots(1, 2, figsize=(12, 5), sharey=True)
    calls = of_part(rows, "calls")
    lines(reads, best_by_size(calls, READS, "gb_per_s"), "GB/s")
    lines(writes, best_by_size(calls, ["batch_put"], "gb_per_s"), "")
    reads.set_title("batch get")
    writes.set_title("batch put")
    for axes in (reads, writes):
        axes.set_xlabel("bytes of a value; 32 in a batch, 128 of 4 KiB")
    reads.legend(frameon=False, fontsize=8)
    return figure


def latency(rows: Sequence[Row]) -> Any:
    figure, (gets, puts) = pyplot.subplots(1, 2, figsize=(12, 5), sharey=True)
    calls = of_part(rows, "calls")
    lines(gets, best_by_size(calls, ["get", "get_into"], "p50_us"), "median µs of a call")
    lines(puts, best_by_size(calls, ["put"], "p50_us"), "")
    gets.set_title("one get")
    puts.set_title("one put")
    for axes in (gets, puts):
        axes.set_xlabel("bytes of the value")
    gets.legend(frameon=False, fontsize=8)
    return figure


def ratios(rows: Sequence[Row]) -> Any:
    """Bars of p2pkv's best path over the best peer, one for each workload that both have."""
    places = dict.fromkeys(place_of(r) for r in rows if r["part"] in ("calls", "sequences"))
    found = [(title(*p), against_peers([r for r in rows if place_of(r) == p])) for p in places]
    bars = [(name, value) for name, value in reversed(found) if value]
    figure, axes = pyplot.subplots(figsize=(9, 0.8 + 0.25 * len(bars)))
    colors = [OURS["p2pkv-auto"] if value >= 1 else "#9aa0a6" for _, value in bars]
    widths = [value - 1 for _, value in bars]
    axes.barh([name for name, _ in bars], widths, left=1, color=colors)
    for at, (_, value) in enumerate(bars):
        side = "left" if value >= 1 else "right"
        axes.text(value, at, f" {value:.2g}× ", va="center", ha=side, fontsize=8)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.margins(x=0.1, y=0.01)
    axes.set_xlabel("p2pkv's rate over the best peer's (above 1: p2pkv is faster)")
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)
    return figure


def first_tokens(rows: Sequence[Row]) -> Any:
    """Draws a panel for each round, with a line for each arm through its requests."""
    rounds = list(dict.fromkeys(row["round"] for row in rows if row["ttfts_s"]))
    figure, (panels,) = pyplot.subplots(1, len(rounds), figsize=(14, 3.6), squeeze=False)
    for name, axes in zip(rounds, panels, strict=True):
        for row in [row for row in rows if row["round"] == name and row["ttfts_s"]]:
            color, marker = ARMS[row["arm"]]
            times = row["ttfts_s"]
            axes.plot(
                range(1, len(times) + 1),
                times,
                color=color,
                marker=marker,
                markersize=5,
                label=row["arm"],
                zorder=3 if is_ours(row["arm"]) else 2,
            )
        axes.set_title(name.replace("_", " "))
        axes.set_xlabel("request")
        axes.set_ylim(bottom=0)
        axes.locator_params(axis="x", integer=True)
        axes.grid(True, axis="y", alpha=0.25)
        for side in ("top", "right"):
            axes.spines[side].set_visible(False)
    panels[0].set_ylabel("seconds to the first token, on a CPU")
    panels[0].legend(frameon=False, fontsize=9)
    return figure


def placements(rows: Sequence[Row]) -> Any:
    routers = {
        "sticky": ("sessions stay", "#b3261e"),
        "moving": ("a tenth move", "#e8a00a"),
        "any": ("any host", "#9aa0a6"),
    }
    titles = {
        "found": "tokens not computed",
        "network": "bytes on the network, of the prompts'",
        "after_kill": "still loadable after a node is killed",
    }
    figure, panels = pyplot.subplots(1, len(titles), figsize=(12, 3.4), sharey=True)
    for (name, text), axes in zip(titles.items(), panels, strict=True):
        for offset, (router, (label, color)) in enumerate(routers.items(), -1):
            own = [row for row in rows if row["router"] == router]
            places = [list(FLEET_ARMS).index(row["arm"]) + 0.27 * offset for row in own]
            shares = [100 * row[f"{name}_share"] for row in own]
            bars = axes.barh(places, shares, 0.25, color=color, label=label)
            axes.bar_label(bars, fmt="%.0f %%", padding=3, fontsize=8)
        axes.set_title(text, loc="left", fontsize=11)
        axes.set_xticks([])
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    panels[0].set_yticks(range(len(FLEET_ARMS)), list(FLEET_ARMS.values()))
    panels[0].invert_yaxis()
    panels[1].legend(frameon=False, ncols=3, loc="upper center", bbox_to_anchor=(0.5, 0))
    return figure


def restarts_in(rows: Sequence[Row]) -> list[Row]:
    """A rejected row has no timeline."""
    return [row for row in rows if row["event"] == "restart" and "timeline" in row]


def rolling_restart(rows: Sequence[Row]) -> Any:
    """Draws a panel for each arm, with its hits beside those of the run without a restart."""
    rows = restarts_in(rows)
    figure, (panels,) = pyplot.subplots(1, len(rows), figsize=(12, 3.4), sharey=True, squeeze=False)
    for row, axes in zip(rows, panels, strict=True):
        steps = row["timeline"][:-1]  # The last one is cut short.
        times = [step["at_s"] - row["began_s"] for step in steps]
        axes.axvspan(0, row["ended_s"] - row["began_s"], color="#f1f3f4", label="nodes restart")
        for field, label, color in (
            ("control_loaded", "without a restart", "#9aa0a6"),
            ("loaded", "with it", OURS["p2pkv-auto"]),
        ):
            shares = [100 * step[field] / step["asked"] for step in steps]
            axes.plot(times, shares, color=color, label=label)
        kept = f"keeps {100 * row['others_found']:.0f} %"
        axes.set_title(f"{FLEET_ARMS[row['arm']]}: {kept}", loc="left", fontsize=11)
        axes.set_xlabel("seconds since the first node was stopped")
        axes.set_ylim(0, 100)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("% of prompt tokens from the store,\non hosts whose node runs")
    panels[0].legend(fontsize=9, loc="upper left", framealpha=1)
    return figure


PLOTS = {"peers-bandwidth": bandwidth, "peers-latency": latency, "peers-ratios": ratios}
ENGINE_PLOTS = {"engines-first-token": first_tokens}
FLEET_PLOTS = {"fleet-placement": placements}
EVENT_PLOTS = {"fleet-restart": rolling_restart}


def plots_of(rows: Sequence[Row]) -> dict[str, Any]:
    if "event" in rows[0]:
        return EVENT_PLOTS if restarts_in(rows) else {}
    if "router" in rows[0]:
        return FLEET_PLOTS
    if "arm" in rows[0]:
        return ENGINE_PLOTS if any(row.get("ttfts_s") for row in rows) else {}
    return PLOTS


def write(rows: Sequence[Row], directory: Path) -> list[Path]:
    """One PNG file for each plot."""
    directory.mkdir(parents=True, exist_ok=True)
    files = []
    for name, plot in plots_of(rows).items():
        figure = plot(rows)
        files.append(directory / f"{name}.png")
        figure.savefig(files[-1], dpi=130, bbox_inches="tight")
        pyplot.close(figure)
    return files


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument(
        "json",
        metavar="FILE",
        help="output of peers.py --json, or the last line of engines.py or fleet.py",
    )
    parser.add_argument("--to", type=Path, default=IMAGES, help="directory (default: docs/images)")
    options = parser.parse_args()
    for file in write(json.loads(Path(options.json).read_text())["rows"], options.to):
        print(file)


if __name__ == "__main__":
    main()
