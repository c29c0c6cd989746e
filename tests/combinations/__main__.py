"""Plays seeds, and reports their failures and the pairs of choices that they have covered."""

import json
import math
import os
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import seed_runs

from combinations import disks, races
from combinations.planted import BUGS
from combinations.scenario import Scenario
from combinations.settings import draw, known_choices, valid_pairs

LISTED_MAX = 40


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


def main():
    command = os.environ.pop("COMBINATIONS_COMMAND", "python -m combinations")
    example = "model=gemma or reset=no"
    choices = known_choices() | races.KNOWN_CHOICES
    parser = seed_runs.parser_of(command, __doc__, choices, example, jobs=2)
    parser.add_argument("--races", action="store_true", help="plays short seeds that provoke races")
    parser.add_argument(
        "--planted", action="store_true", help="with --races, also requires them to find known bugs"
    )
    parser.add_argument("--pairs", type=Path, help="writes the seeds of each pair to this file")
    parser.add_argument("--disks", action="store_true", help="compares the hit rates with disks")
    parser.add_argument(
        "--over-ideal",
        type=float,
        default=math.inf,
        metavar="RATIO",
        help="the recorded ratio of computed tokens, which the seeds may exceed by 5 %%",
    )
    args = parser.parse_args()
    if not args.races and (args.planted or set(args.fixed) - known_choices()):
        parser.error("these options or choices need --races")
    folder = Path(tempfile.mkdtemp(prefix="p2pkv-combinations-"))
    chosen, pool = seed_runs.chosen_seeds(args), ThreadPoolExecutor(args.jobs)
    try:
        if args.disks:
            command += " --disks"
            failed = [seed for seed in chosen if not disks.compare(seed, folder, pool)]
        elif args.races:
            command += " --races"
            played = [races.Race(races.draw(s, args.fixed), folder / str(s)) for s in chosen]
            failed = seed_runs.play(played, pool, command, args)
            if args.planted and not failed:
                found = pool.map(lambda bug: races.finds(bug, chosen, folder), BUGS)
                if missed := [
                    bug for bug, is_found in zip(BUGS, found, strict=True) if not is_found
                ]:
                    sys.exit(f"the oracle does not find the planted bugs {', '.join(missed)}")
        else:
            scenarios = [
                Scenario(draw(seed, args.fixed), folder / str(seed), args.over_ideal)
                for seed in chosen
            ]
            failed = seed_runs.play(scenarios, pool, command, args)
            report_pairs(scenarios, args.pairs)
    finally:
        pool.shutdown(cancel_futures=True)
    seed_runs.finish(failed, folder, command, args)


if __name__ == "__main__":
    main()
