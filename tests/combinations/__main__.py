"""Plays seeds, and reports their failures and the pairs of choices that they have covered."""

import argparse
import json
import os
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from combinations import disks
from combinations.scenario import Scenario
from combinations.settings import draw, known_choices, valid_pairs

LISTED_MAX = 40


def seeds(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def report(scenario, command_of):
    counts, seed, rates = scenario.counts, scenario.settings.seed, scenario.hit_rates
    print(
        f"seed {seed} {'FAILED' if scenario.failures else 'passed'} in {scenario.seconds:.0f} s: "
        f"{counts['requests']} requests, "
        f"{counts['exclusive_caching_requests:exclusive']} with exclusive caching, "
        f"{rates.measured:.0%} hits before the events (LRU: {rates.expected:.0%}), "
        f"{counts['failed_loads']} failed loads, {counts['checked_hits']} hits checked, "
        f"{counts['misses_without_entries']} of which lacked directory entries"
    )
    if scenario.failures:
        lines = [*scenario.failures, f"settings: {' '.join(scenario.settings.choices)}"]
        for line in *lines, f"logs: {scenario.folder}", f"rerun: {command_of(seed)}":
            print(f"    {line}")
    sys.stdout.flush()


def report_pairs(scenarios, file):
    covering = {
        " + ".join(sorted(pair)): sorted(s.settings.seed for s in scenarios if pair in s.pairs)
        for pair in valid_pairs()
    }
    missing = sorted(pair for pair in covering if not covering[pair])
    print(f"{len(covering) - len(missing)} of {len(covering)} valid pairs of choices were covered")
    for pair in missing if len(missing) <= LISTED_MAX else ():
        print(f"    not covered: {pair}")
    if file:
        file.write_text(json.dumps(covering, sort_keys=True))


def play(scenarios, pool, command_of):
    """Returns the seeds that have failed."""
    for played in as_completed([pool.submit(scenario.play) for scenario in scenarios]):
        report(scenario := played.result(), command_of)
        if not scenario.failures:
            shutil.rmtree(scenario.folder)
    return [str(scenario.settings.seed) for scenario in scenarios if scenario.failures]


def main():
    command = os.environ.pop("COMBINATIONS_COMMAND", "python -m combinations")
    parser = argparse.ArgumentParser(command, description=__doc__)
    parser.add_argument("seeds", nargs="+", type=seeds, help="numbers, or ranges such as 1-150")
    parser.add_argument("--jobs", type=int, default=2, help="how many seeds run at a time")
    parser.add_argument("--pairs", type=Path, help="writes the seeds of each pair to this file")
    parser.add_argument(
        "--with",
        dest="fixed",
        nargs="+",
        default=[],
        choices=sorted(known_choices()),
        metavar="NAME=VALUE",
        help="replaces these choices of the seeds, as in model=gemma or reset=no",
    )
    parser.add_argument("--disks", action="store_true", help="compares the hit rates with disks")
    args, folder = parser.parse_args(), Path(tempfile.mkdtemp(prefix="p2pkv-combinations-"))
    chosen, pool = sorted(set().union(*args.seeds)), ThreadPoolExecutor(args.jobs)
    fixed = "".join(f" {word}" for word in ["--with", *args.fixed] if args.fixed)
    try:
        if args.disks:
            command += " --disks"
            failed = [str(seed) for seed in chosen if not disks.compare(seed, folder, pool)]
        else:
            scenarios = [Scenario(draw(seed, args.fixed), folder / str(seed)) for seed in chosen]
            failed = play(scenarios, pool, lambda seed: f"{command} {seed}{fixed}")
            report_pairs(scenarios, args.pairs)
    finally:
        pool.shutdown(cancel_futures=True)
    if failed:
        sys.exit(
            f"{len(failed)} of {len(chosen)} seeds failed: {command} {' '.join(failed)}{fixed}"
        )
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
