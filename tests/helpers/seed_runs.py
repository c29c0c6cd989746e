"""The command line that the seeded tests ``combinations`` and ``moves`` share.

A scenario has ``settings`` (with ``seed`` and ``choices``), ``folder``, ``failures`` and
``seconds``. Its method ``play`` returns the scenario, and ``summary`` describes it in one line.
"""

import argparse
import shutil
import sys
from concurrent.futures import as_completed


def seeds(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def parser_of(command, description, choices, example, jobs):
    parser = argparse.ArgumentParser(command, description=description)
    parser.add_argument("seeds", nargs="+", type=seeds, help="numbers, or ranges such as 1-150")
    parser.add_argument("--jobs", type=int, default=jobs, help="how many seeds run at a time")
    parser.add_argument(
        "--with",
        dest="fixed",
        nargs="+",
        default=[],
        choices=sorted(choices),
        metavar="NAME=VALUE",
        help=f"replaces these choices of the seeds, as in {example}",
    )
    return parser


def chosen_seeds(args):
    return sorted(set().union(*args.seeds))


def rerun(command, seeds, args):
    """Returns the command that plays these seeds with the same replaced choices."""
    return " ".join([command, *map(str, seeds), *(["--with", *args.fixed] if args.fixed else [])])


def play(scenarios, pool, command, args):
    """Reports each scenario when it ends, and returns the seeds that have failed."""
    for played in as_completed([pool.submit(scenario.play) for scenario in scenarios]):
        scenario = played.result()
        seed, outcome = scenario.settings.seed, "FAILED" if scenario.failures else "passed"
        print(f"seed {seed} {outcome} in {scenario.seconds:.0f} s: {scenario.summary()}")
        if scenario.failures:
            lines = [*scenario.failures, f"settings: {' '.join(scenario.settings.choices)}"]
            lines += f"logs: {scenario.folder}", f"rerun: {rerun(command, [seed], args)}"
            for line in lines:
                print(f"    {line}")
        else:
            shutil.rmtree(scenario.folder)
        sys.stdout.flush()
    return [scenario.settings.seed for scenario in scenarios if scenario.failures]


def finish(failed, folder, command, args):
    """Exits with an error if a seed has failed, and otherwise removes the logs."""
    if failed:
        count = len(chosen_seeds(args))
        sys.exit(f"{len(failed)} of {count} seeds failed: {rerun(command, failed, args)}")
    shutil.rmtree(folder)
