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
LOOKUP_S = 0.5
"""An engine waits about this long for an answer."""
CALL_S = 5.0
"""This is the default timeout of a client's call."""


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
    """Looks blocks up and loads them at a fixed pace until SIGTERM.

    Prints the number of tries, of hits, and of the hits that would be too late for an engine.
    """

    def seconds_of_hit(number, began):
        key = f"v{number}"
        assert kv.match_prefix([key], timeout=CALL_S) == 1
        assert kv.get(key, timeout=CALL_S) == value(number)
        return time.monotonic() - began

    kv.batch_exists([f"v{number}" for number in range(total)])
    signals, tries = announce(), []
    with ThreadPoolExecutor(4) as pool:
        while not signals:
            tries.append(pool.submit(seconds_of_hit, len(tries) % total, time.monotonic()))
            time.sleep(0.03)
    hits = [each.result() for each in tries if not each.exception()]
    print(len(tries), len(hits), sum(seconds > LOOKUP_S for seconds in hits))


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
