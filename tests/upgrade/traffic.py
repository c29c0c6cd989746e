"""A program that uses a cluster without a pause, and checks each answer. It runs on any release.

    python traffic.py NAME OTHER SEED LOSSY ETCD CLUSTER KEY_FILE

For each line on its standard input it makes some more calls, reads all its keys and the blocks of
the program OTHER, and prints its version. With LOSSY = 1 values may be missing, but never wrong.
"""

import random
import select
import sys

import p2pkv

SIZES = 10, 5000, 70_000, 300_000
KEYS = 40
CALLS_PER_ROUND = 60

name, other, seed, lossy, etcd, cluster, key_file = sys.argv[1:]
chance = random.Random(f"{name}/{seed}")
missing = {None} if int(lossy) else set()
possible = {f"{name}/{i}": {None} for i in range(KEYS)}


def blocks_of(writer):
    keys = [f"block/{writer}/{i}" for i in range(KEYS)]
    return {key: random.Random(key).randbytes(SIZES[i % 3]) for i, key in enumerate(keys)}


def write(kv):
    key = chance.choice(list(possible))
    value = chance.randbytes(chance.choice(SIZES)) if chance.random() < 0.8 else None
    try:
        kv.delete(key) if value is None else kv.put(key, value)
    except p2pkv.Indeterminate:
        possible[key].add(value)
    else:
        possible[key] = {value}


def read(kv, keys):
    for key, value in zip(keys, kv.batch_get(keys), strict=True):
        assert value in possible[key] | missing, f"{key} is {value!r:.40}"


def use_prefixes(kv):
    keys = {f"job-of-{name}/{chance.random()}".encode() for _ in range(3)}
    kv.batch_put(dict.fromkeys(keys, b"v"))
    listed = {key for key, _ in kv.scan_keys(f"job-of-{name}/")}
    assert listed == keys or (missing and listed < keys), f"{listed} instead of {keys}"
    kv.delete_range(f"job-of-{name}/")
    assert not any(kv.batch_exists(list(keys)))


def call(clients):
    write(chance.choice(clients))
    read(chance.choice(clients), chance.sample(list(possible), 3))


def main():
    where = {"cluster": cluster, "key_file": key_file, "timeout": 60}
    clients = [p2pkv.Client(etcd, path=path, **where) for path in ("auto", "tcp", "zmq")]
    clients[0].batch_put(blocks_of(name), write_once=True)
    print(p2pkv.__version__, flush=True)
    theirs = blocks_of(other)
    while True:
        while not select.select([sys.stdin], [], [], 0.01)[0]:
            call(clients)
        if not sys.stdin.readline():
            return
        for _ in range(CALLS_PER_ROUND):
            call(clients)
        for kv in clients:
            read(kv, list(possible))
            use_prefixes(kv)
            for key, value in zip(theirs, kv.batch_get(list(theirs)), strict=True):
                assert value in {theirs[key]} | missing, f"{key} is {value!r:.40}"
        print(p2pkv.__version__, flush=True)


main()
