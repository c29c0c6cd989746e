"""Measures what a request costs vLLM's process under tight memory, with p2pkv and without.

    python benchmarks/request_cost.py [--workloads queued,saturated] [--seeds 0,1,2,3] [ARM...]

It needs the Python of `scripts/test-engines --install vllm-on-cpu`, etcd, a C compiler and 4 GiB.
An arm is none, lazy_offload, p2pkv, inclusive, fair, ideal, or the folder of a built checkout. The
arm fair has a store whose transfers take no time. The arm ideal has no store, but an engine's cache
as large as cache and store together. An arm may end in :NAME=VALUE settings of the environment.
request_cost.md describes the method and the workloads.

These fields describe a run:

    exclusive      the share of requests that began under exclusive caching
    wrong          the blocks with wrong bytes, also before the measured requests
    gpu_s          the virtual time of the measured requests
    ttft_mean_ms   their mean time to the first token, also virtual
    worst_step_ms  the most GIL time of any step
    steps, preemptions
    reference_us   the time in which vLLM has hashed a block, by which all CPU times are scaled
    gil_over_lazy  gil_ms over that of lazy_offload, if that arm came before
    computed_over_ideal, computed_over_fair, gpu_s_over_fair, ttft_over_fair  likewise

These are per measured request:

    computed       the prompt tokens that were computed, which stand for the hit rate
    prompt         the prompt's tokens
    gil_ms         CPU time with the GIL held, on all threads, including vLLM's hasher and scheduler
    step_ms        the part of it on the engine's own thread
    cpu_ms         all CPU time of the engine's process, including copies
    node_ms        CPU time of the nodes
    takes          times that a thread has taken the GIL
    jobs           hand-offs to other threads
    tries          times that vLLM has searched its prefix cache for a waiting request
    probed         keys that were looked up in a node's index
    calls, keys    with --calls: calls of Python and C functions, and keys that Python has built
    messages       requests to the nodes
    saved_mib, loaded_mib

With --usage, p2pkv's rows also divide the capacity of engine and node, as in two_caches.py.
With --plans, they have a checksum of the step plans and recency updates. Two checkouts with the
same checksum have made the same decisions. This needs the workloads that end in _ample.

The last line is JSON, with a row for each "WORKLOAD ARM". A row is empty if one of its runs has
failed, and the exit code is then 2. Otherwise it is 1 if a block was wrong.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path

from lib.cost import report
from lib.cost.arms import FAIR, LAZY_OFFLOAD, P2PKV, arm_of
from lib.cost.running import Runner
from lib.cost.workloads import WORKLOADS, Run
from lib.options import chosen

from p2pkv.engine_fit.versions import version_of
from p2pkv.errors import ConfigError
from p2pkv.etcd_server import find_etcd

VLLM_MIN = (0, 36)
NO_VLLM = (
    "This benchmark needs vLLM 0.36 on a CPU, which {} does not have. Run `scripts/test-engines "
    "--install vllm-on-cpu`, and start it with .venv-engines/layers/vllm-on-cpu/bin/python."
)


def seeds_of(text: str) -> list[int]:
    try:
        return list(dict.fromkeys(map(int, text.split(","))))
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r}: must be whole numbers, like 0,1") from None


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r}: must be a whole number from 1 on")
    return int(text)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, seeds = parser.add_argument, parser.add_mutually_exclusive_group()
    add(
        "arms",
        nargs="*",
        type=arm_of,
        default=[arm_of(LAZY_OFFLOAD), arm_of(P2PKV)],
        metavar="ARM",
        help=f"default: {LAZY_OFFLOAD} {P2PKV}",
    )
    add(
        "--workloads",
        type=chosen(tuple(WORKLOADS)),
        default="queued,saturated",
        metavar="A,B",
        help=f"any of {', '.join(WORKLOADS)} (default: %(default)s)",
    )
    seeds.add_argument("--seed", type=int, help="default: 0")
    seeds.add_argument("--seeds", type=seeds_of, metavar="0,1", help="report their means")
    add("--operations", action="store_true", help="divide gil_ms among p2pkv's operations")
    add("--calls", action="store_true", help="count calls, which makes the times meaningless")
    add("--usage", action="store_true", help="account for the blocks, which distorts the costs")
    add("--plans", action="store_true", help="checksum the decisions, which distorts the costs")
    add("--requests", type=positive, help="measure this many requests")
    add("--jobs", type=positive, default=1, help="concurrent runs; above 1, times vary more")
    add("--logs", type=Path, help="a folder for the output of engines and nodes")
    return parser


def runs_of(args: argparse.Namespace) -> list[Run]:
    """The arms take turns, so that a change of the machine's speed affects them alike."""
    workloads, arms = dict.fromkeys(args.workloads), dict.fromkeys(args.arms)
    extras = args.operations, args.calls, args.usage, args.plans
    return [
        Run(workload, arm, seed, args.requests, *extras)
        for workload, seed, arm in product(workloads, args.seeds or [args.seed or 0], arms)
    ]


def check_needs(runs: Sequence[Run]) -> None:
    """Raises ConfigError if something is not installed."""
    if (version_of("vllm") or ()) < VLLM_MIN:
        raise ConfigError(NO_VLLM.format(sys.executable))
    if shutil.which("cc") is None:
        raise ConfigError("This benchmark needs a C compiler: there is no cc on PATH.")
    if any(run.arm.is_ours for run in runs):
        find_etcd()


def measure(runs: Sequence[Run], args: argparse.Namespace) -> dict[str, report.Row]:
    """Prints the row of each run, and returns the means over the seeds."""
    results, has_means = report.Results(), len(args.seeds or ()) > 1
    with ExitStack() as stack:
        for run, outcome in Runner(stack, args.logs).outcomes(runs, args.jobs):
            title = f"{run.title} seed={run.seed}" if has_means else run.title
            row, problem = results.add(run, outcome)
            print(report.text_of(title, row, args.operations and not has_means), flush=True)
            if problem:
                print(f"{title} has failed: {problem}", file=sys.stderr)
    rows = results.means()
    for title, row in rows.items() if has_means else ():
        print(report.text_of(title, row, args.operations))
    return rows


def main(arguments: Sequence[str] = sys.argv[1:]) -> int:
    parser = make_parser()
    args = parser.parse_intermixed_args(arguments)
    runs = runs_of(args)
    for run in runs:
        if run.arm.kind == FAIR and WORKLOADS[run.workload].is_hybrid:
            parser.error(f"{run.workload}: the arm {FAIR} needs a model with only full attention")
    try:
        check_needs(runs)
        rows = measure(runs, args)
    except (ConfigError, OSError) as e:
        print(e, file=sys.stderr)
        return report.FAILED
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    print(json.dumps(rows))
    return report.exit_code(rows.values())


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The nodes then end too.
    sys.exit(main())
