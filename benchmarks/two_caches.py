"""Measures the hits that a store adds to its engines' caches, with vLLM's scheduler and real nodes.

    python benchmarks/two_caches.py --trace TRACE.jsonl[.xz] [--json]
    python benchmarks/two_caches.py --trace TRACE.jsonl[.xz] --quick --arms p2pkv,lazy_offload
    python benchmarks/two_caches.py --trace TRACE.jsonl[.xz] --round-robin --link-gb-per-s 25

It needs a Python with vLLM, and neither a model nor a GPU. Each host has a node, and an engine with
vLLM's own scheduler and block pool and with our connector. Sizes are those of Llama 3 70B, whose
blocks are shrunk to 8 KiB. Each host adds a copy of the trace, and the first quarter only fills the
caches. lib/traces.py describes the format, and two_caches.md the method. Shares are from 0 to 1:

    found_share              the prompts' blocks found in the engine's own cache or in the store
    saved_share              the bytes that were saved, relative to those of the computed tokens
    running_share            the part of a working engine's cache that its requests hold, on average
    filled_share             the blocks in the nodes at the end, relative to store_gib's capacity
    found_after_death_share  with --deaths: found_share of each conversation's first turn after its
                             engine has died
    wrong                    the loaded blocks with a wrong byte, also in the first quarter

With --usage, these shares divide the capacity of engine and node together, averaged over time:

    useful                   blocks that a hit can use, or that a request is filling
    twice_in_use             the node's copies of blocks that a request or a transfer holds
    twice_free               its copies of the engine's other blocks, as after a write-back
    unusable                 blocks after one that both caches lack
    empty                    the rest, including the node's directory entries

The exit code is 1 if a block was wrong.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any

from lib import block_usage
from lib.earlier import package_of, variables_with
from lib.playback import report
from lib.playback.hosts import EngineFailed, Hosts, write_model
from lib.playback.player import Player
from lib.playback.scale import ARMS, MODELS, NEXT_HOST, P2PKV, SHORT_IN_FLIGHT, Case, Conditions
from lib.playback.turns import Turn, for_fleet, read_turns
from lib.traces import read_or_exit

import p2pkv
from p2pkv.adapters.vllm.options import Options
from p2pkv.errors import ConfigError
from p2pkv.etcd_server import find_etcd

STORE_GIB_MIN = 20
"""A smaller store would shrink to less than the least memory of a node."""
DISK_TB_MIN = 0.1
QUICK_REQUESTS = 2000
"""On the agentic trace, their distinct blocks fill 450 GB and 512 GiB together three times."""
NO_VLLM = (
    "This benchmark needs vLLM, which {} does not have. Run `scripts/test-engines --install "
    "vllm-on-cpu`, and start it with .venv-engines/layers/vllm-on-cpu/bin/python."
)


def longest_request(trace: Sequence[Turn], conditions: Conditions) -> int:
    return max(len(t.blocks) + (0 if conditions.short_outputs else t.output_blocks) for t in trace)


def measure(
    trace: Sequence[Turn],
    conditions: Conditions,
    model: Path,
    logs: Path,
    case: Case,
    arm: str,
    *,
    counts_usage: bool,
) -> report.Row:
    began, turns = time.monotonic(), for_fleet(trace, case.hosts, case.moves)
    with ExitStack() as stack:
        hosts = Hosts(stack, case, arm, conditions, longest_request(trace, conditions), model, logs)
        if counts_usage:
            hosts.count_block_usage(case)
        counts = Player(turns, hosts.engines, conditions, case.engine_blocks).play()
        row = report.row_of(case, counts, hosts.stored_blocks(), time.monotonic() - began)
        row["disk"] = hosts.disk_figures()
    return {"arm": arm, "model": conditions.model, "link_gb_per_s": conditions.link_gb_per_s} | row


def rows_of(
    trace: Sequence[Turn], conditions: Conditions, args: argparse.Namespace
) -> Iterator[report.Row]:
    # p2pkv comes last, since its targets refer to the other arms.
    runs = list(product(args.row, sorted(args.arms, key=lambda arm: arm == P2PKV)))
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(args.jobs) as pool:
        model, logs = Path(folder, "model"), args.logs or Path(folder)
        logs.mkdir(parents=True, exist_ok=True)
        write_model(model, conditions.model)
        # A single job stays on this thread, where an interrupt reaches it.
        each = pool.map if args.jobs > 1 else map
        latest: dict[str, report.Row] = {}
        one = partial(measure, trace, conditions, model, logs, counts_usage=args.usage)
        for row in each(lambda run: one(*run), runs):
            latest[row["arm"]] = row
            if row["arm"] == P2PKV and not args.requests:
                row |= report.verdict(row, args.trace.name.partition("_")[0], conditions, latest)
            yield row


def arms_of(text: str) -> list[str]:
    arms = list(dict.fromkeys(arm.strip() for arm in text.split(",")))
    if not set(arms) <= set(ARMS):
        raise argparse.ArgumentTypeError(f"{text!r}: must be some of {','.join(ARMS)}")
    return arms


def number_of(text: str) -> float:
    number = float(text)
    return int(number) if number.is_integer() else number


def case_of(text: str) -> Case:
    try:
        hosts, engine_gb, store_gib, moves, *disk_tb = text.split(",")
        case = Case(
            *map(number_of, (hosts, engine_gb, store_gib)),
            NEXT_HOST if moves == NEXT_HOST else number_of(moves),
            *map(number_of, disk_tb),
        )
    except (TypeError, ValueError):
        raise argparse.ArgumentTypeError(f"{text!r}: must be four or five numbers") from None
    is_sized = 0 < case.engine_gb < math.inf and STORE_GIB_MIN <= case.store_gib < math.inf
    is_sized &= case.disk_tb == 0 or DISK_TB_MIN <= case.disk_tb < math.inf
    is_routed = case.moves == NEXT_HOST or 0 <= case.moves <= 1
    if not (isinstance(case.hosts, int) and case.hosts >= 1 and is_sized and is_routed):
        raise argparse.ArgumentTypeError(
            f"{text!r}: needs whole hosts, an engine's cache, a store of at least {STORE_GIB_MIN} "
            f"GiB, moves from 0 to 1 or {NEXT_HOST}, and no disk or at least {DISK_TB_MIN} TB"
        )
    return case


def options_of(text: str) -> dict[str, Any]:
    try:
        options = json.loads(text)
    except ValueError as e:
        raise argparse.ArgumentTypeError(f"{text!r}: {e}") from None
    if not isinstance(options, dict):
        raise argparse.ArgumentTypeError(f"{text!r}: must be a JSON object")
    return options


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r}: must be a whole number from 1 on")
    return int(text)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, usual = parser.add_argument, Conditions()
    add("--trace", type=Path, required=True)
    add(
        "--row",
        type=case_of,
        action="append",
        metavar="HOSTS,ENGINE_GB,STORE_GIB,MOVES[,DISK_TB]",
        help="may be repeated; MOVES is the chance that a turn goes to any host, or the word "
        f"{NEXT_HOST}, with which each turn of a session goes to the next host",
    )
    add("--arms", type=arms_of, default=[P2PKV], help=f"some of {','.join(ARMS)}")
    add("--model", choices=MODELS, default=usual.model, help="the kinds of layers")
    add("--short-outputs", action="store_true", help="outputs of 4 tokens, 4 requests at a time")
    add("--quick", action="store_true", help=f"one row, and {QUICK_REQUESTS} requests")
    add("--disks", action="store_true", help="one host without a disk, and with 4 and 30 TB")
    add("--round-robin", action="store_true", help="two hosts, between which each turn moves")
    add("--usage", action="store_true", help="account for the blocks of both caches")
    add("--requests", type=positive, help="replay only this many requests")
    add("--crowded", action="store_true", help="running requests hold 0.9 of an engine's cache")
    add(
        "--deaths",
        type=positive,
        default=0,
        help="crashes of the first engine; with 1 it dies halfway",
    )
    add("--options", type=options_of, help="connector options, as JSON")
    add("--in-flight", type=positive, help="limit an engine's requests by number, not by memory")
    add("--step-blocks", type=positive, default=usual.step_blocks, help="blocks computed per step")
    add(
        "--link-gb-per-s",
        type=positive,
        default=usual.link_gb_per_s,
        help="bandwidth of a host's saves and of its loads, with any node (default: %(default)g)",
    )
    add("--commit", help="a commit or a checkout's folder, whose p2pkv is measured")
    add("--logs", type=Path, help="a folder for the engines' logs")
    add("--jobs", type=positive, default=1, help="maximum rows measured concurrently")
    add("--json", action="store_true")
    return parser


def run_with(commit: str, arguments: Sequence[str]) -> int:
    """Runs the same command with another version's package, and returns its exit code."""
    try:
        with package_of(commit) as root:
            command = [sys.executable, __file__, *arguments, "--commit="]  # The last one counts.
            return subprocess.call(command, env=os.environ | variables_with(root))
    except subprocess.CalledProcessError:
        sys.exit(f"--commit {commit}: must be a commit that builds, or a checkout's folder")


def main(arguments: Sequence[str] = sys.argv[1:]) -> None:
    parser = make_parser()
    args = parser.parse_args(arguments)
    if args.disks:
        args.row = [*(args.row or ()), report.CASES[1], *report.DISK_CASES]
    if args.round_robin:
        args.row = [*(args.row or ()), report.ROUND_ROBIN_CASE]
    if args.quick:
        args.row, args.requests = args.row or [report.CASES[1]], args.requests or QUICK_REQUESTS
    args.row = args.row or report.CASES + (() if args.short_outputs else report.MOVING_CASES)
    conditions = Conditions(
        args.in_flight or (SHORT_IN_FLIGHT if args.short_outputs else None),
        args.step_blocks,
        args.link_gb_per_s,
        args.crowded,
        args.deaths,
        args.options,
        args.short_outputs,
        args.model,
    )
    trace = read_or_exit(parser, args.trace, read_turns)[: args.requests]
    longest = longest_request(trace, conditions)
    if small := [case.engine_gb for case in args.row if case.engine_blocks <= longest]:
        parser.error(f"an engine of {small[0]} GB cannot hold the trace's {longest} blocks")
    is_plain = all(case.hosts == 1 and not case.disk_tb for case in args.row)
    if args.usage and not (is_plain and args.model == "full"):
        parser.error("--usage: needs the model full, and rows with one host and no disk")
    if find_spec("vllm") is None:
        sys.exit(NO_VLLM.format(sys.executable))
    if args.commit:
        sys.exit(run_with(args.commit, arguments))
    columns, rows = report.COLUMNS + (report.AFTER_DEATH,) * bool(args.deaths), []
    columns += block_usage.KINDS if args.usage else ()
    table = sys.stderr if args.json else sys.stdout
    try:
        Options.read(args.options or {}).cache_config()
        find_etcd()
        print(report.line_of({name: name for name in columns}, columns), file=table, flush=True)
        for row in rows_of(trace, conditions, args):
            print(report.line_of(row, columns), file=table, flush=True)
            rows.append(row)
    except (ConfigError, EngineFailed) as e:
        sys.exit(str(e))
    if args.json:
        about = {"trace": args.trace.name, "requests": len(trace), "version": p2pkv.__version__}
        print(json.dumps(about | conditions._asdict() | {"rows": rows}))
    if any(row["wrong"] for row in rows):
        sys.exit("a loaded block was wrong")


if __name__ == "__main__":
    main()
