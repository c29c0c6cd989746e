"""The values in each sample. As a program, it puts them with whichever release is on the path.

python sample_values.py SEED OWNER [--fill]
"""

import hashlib
import sys
import time

YEARS_S = 30 * 365 * 86400
"""The values that have a TTL outlive the samples."""


def _value(owner, number):
    return hashlib.sha256(f"{owner}{number}".encode()).digest() * (1 + number**2)


def values_of(owner):
    """Returns what each key of the owner holds in the end. None stands for a deleted value."""
    return {f"key-{n}": _value(owner, n) if n % 10 else None for n in range(60)}


def write_once_keys():
    return [f"key-{n}" for n in range(1, 60, 3) if n % 10]


def write(kv, owner):
    kinds = {}, {"write_once": True}, {"ttl": YEARS_S}
    for n in range(60):
        if n % 3 == 0:
            kv.put(f"key-{n}", b"replaced")
        kv.put(f"key-{n}", _value(owner, n), **kinds[n % 3])
    kv.batch_delete([key for key, value in values_of(owner).items() if value is None])


def wait_for_disks(kv):
    while any(stats.figures.get("disk_writes_waiting") for stats in kv.stats().values()):
        time.sleep(0.005)


def main():
    import p2pkv

    seed, owner, *fill = sys.argv[1:]
    with p2pkv.Client(seeds=[seed], cluster="sample", timeout=60) as kv:
        if not fill:
            write(kv, owner)
        for n in range(1000 if fill else 0):  # Only a log that has wrapped takes disk format 3.
            kv.put(f"filler-{n}", bytes(60_000))
            wait_for_disks(kv)
        kv.batch_delete([f"filler-{n}" for n in range(1000 if fill else 0)] or ["filler"])
        if owner == "cluster":
            wait_for_disks(kv)


if __name__ == "__main__":
    main()
