"""Times `status`, `top` and `doctor` against a fleet whose reports are made up.

The commands are the real ones, with a hard limit of 1,024 open files. One thread answers for all
nodes, on loopback and without a key.
"""

import argparse
import resource
import subprocess
import sys
import time
from pathlib import Path

from p2pkv.host import descriptors
from p2pkv.monitoring.overview import overview

sys.path.insert(0, str(Path(__file__).parents[1] / "tests/helpers"))
from made_up_fleet import served

COMMANDS = ("status", "top --once", "doctor --no-measure")


def cpu_of_children_s():
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--away", type=int, default=50)
    parser.add_argument("--how", choices=("silent", "dead", "restarting"), default="silent")
    parser.add_argument("--show", action="store_true", help="print what the commands print")
    options = parser.parse_args()
    descriptors.raise_limit()
    with served(options.nodes, options.away, options.how) as (seen, asked):
        began = time.thread_time()
        overview(seen)
        print(f"the status page's content: {time.thread_time() - began:.2f} s of CPU time")
        for command in COMMANDS:
            words = ["prlimit", "--nofile=1024", sys.executable, "-m", "p2pkv", *command.split()]
            asked.clear()
            began, cpu_s = time.monotonic(), cpu_of_children_s()
            done = subprocess.run(
                [*words, f"--seeds={next(iter(seen.answers))}"], capture_output=True, text=True
            )
            print(
                f"{command}: {time.monotonic() - began:.1f} s, {cpu_of_children_s() - cpu_s:.1f} s "
                f"of CPU time, {len(asked)} requests, {len(done.stdout.splitlines())} lines, "
                f"exit code {done.returncode} {done.stderr.strip()[-300:]}"
            )
            if options.show:
                print(done.stdout)


if __name__ == "__main__":
    main()
