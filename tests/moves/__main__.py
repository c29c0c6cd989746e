"""Plays seeds, and reports their failures and the choices that they have covered."""

import os
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import seed_runs

from moves.scenario import Scenario
from moves.settings import CHOICES, EVENTS, draw, known_choices


def report_coverage(scenarios):
    print("seeds per choice:")
    for name in [name for name in CHOICES if name != "event"]:
        seen = Counter(getattr(scenario.settings, name) for scenario in scenarios)
        counts = [f"{value} ({seen[value]})" for value in dict.fromkeys(CHOICES[name])]
        print(f"    {name}: {', '.join(counts)}")
    print("events that had room, of those that were played:")
    played = [event for scenario in scenarios for event in scenario.played]
    for kind in dict.fromkeys(EVENTS):
        rooms = [event.has_room for event in played if event.kind == kind]
        print(f"    {kind}: {sum(rooms)} of {len(rooms)}")


def main():
    command = os.environ.pop("MOVES_COMMAND", "python -m moves")
    parser = seed_runs.parser_of(command, __doc__, known_choices(), "copies=2 event=drain", jobs=4)
    args, folder = parser.parse_args(), Path(tempfile.mkdtemp(prefix="p2pkv-moves-"))
    seeds, pool = seed_runs.chosen_seeds(args), ThreadPoolExecutor(args.jobs)
    scenarios = [Scenario(draw(seed, args.fixed), folder / str(seed)) for seed in seeds]
    try:
        failed = seed_runs.play(scenarios, pool, command, args)
    finally:
        pool.shutdown(cancel_futures=True)
    if len(scenarios) > 1:
        report_coverage(scenarios)
    seed_runs.finish(failed, folder, command, args)


if __name__ == "__main__":
    main()
