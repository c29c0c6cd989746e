"""The client of the scenarios: `fill N`, `count N` or `traffic N`. A value has 256 KiB."""

import logging
import os
import signal
import sys
import time

import p2pkv

ROUNDS_MIN = 50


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


def traffic(kv, total):
    """Prints its process id, makes calls until SIGTERM, and then prints its counters."""
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    print(os.getpid(), flush=True)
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
        {"fill": fill, "count": count, "traffic": traffic}[sys.argv[1]](client, int(sys.argv[2]))
