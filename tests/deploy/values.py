"""The client of the scenarios: `fill N`, `count N`, `traffic N` or `prompts N`.

A value has 256 KiB.
"""

import logging
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import p2pkv

ROUNDS_MIN = 50
PROMPT_S = 0.5


def value(number):
    return number.to_bytes(8, "big") * 32768


def fill(kv, total):
    for number in range(total):
        kv.put(f"v{number}", value(number), write_once=True)


def count(kv, total):
    """Prints how many of the values are left, and fails if one is wrong."""
    left = 0
    for number in range(total):
        found = kv.get(f"v{number}")
        if found not in (None, value(number)):
            sys.exit(f"the value of v{number} is wrong")
        left += found is not None
    print(left)


def announce():
    """Prints the process id, and returns a list that is empty until SIGTERM."""
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    print(os.getpid(), flush=True)
    return signals


def prompts(kv, total):
    """Looks blocks up and loads them at a fixed pace until SIGTERM, and prints tries and hits.

    As for an engine, a late answer is a miss.
    """

    def hits(number, began):
        key = f"v{number}"
        is_found = kv.match_prefix([key]) == 1 and kv.get(key) == value(number)
        return is_found and time.monotonic() - began < PROMPT_S

    kv.batch_exists([f"v{number}" for number in range(total)])
    signals, tries = announce(), []
    with ThreadPoolExecutor(4) as pool:
        while not signals:
            tries.append(pool.submit(hits, len(tries) % total, time.monotonic()))
            time.sleep(0.03)
    print(len(tries), sum(not each.exception() and each.result() for each in tries))


def traffic(kv, total):
    """Prints its process id, makes calls until SIGTERM, and then prints its counters."""
    signals = announce()
    rounds = wrong = errors = misses = 0

    def check(key, expected):
        nonlocal wrong, misses
        found = kv.get(key)
        misses += found is None
        wrong += found not in (None, expected)

    while not signals or rounds < ROUNDS_MIN:
        rounds += 1
        try:
            check(f"v{rounds % total}", value(rounds % total))
            kv.put(f"w{rounds % 50}", b"%d" % rounds)
            check(f"w{rounds % 50}", b"%d" % rounds)
        except p2pkv.P2PKVError as error:
            errors += 1
            print(f"{type(error).__name__}: {error}", file=sys.stderr)
        time.sleep(0.03)
    print(rounds, wrong, errors, misses)


if __name__ == "__main__":
    # The hosts share a boot id, so a client expects shared memory with every node.
    logging.lastResort.addFilter(lambda record: "slower path than shm" not in record.getMessage())
    with p2pkv.Client(timeout=30) as client:
        jobs = {"fill": fill, "count": count, "traffic": traffic, "prompts": prompts}
        jobs[sys.argv[1]](client, int(sys.argv[2]))
