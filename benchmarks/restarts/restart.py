"""Measures what a restart costs full nodes, under a replayed trace.

    python benchmarks/run.py restarts/restart.py --trace TRACE.jsonl[.xz]
        [--rows rolling,start,away] [--json]

`rolling` restarts three nodes one after the other. `start` times the restart of a large node
against that of an empty one. In `away`, a host loses its shared memory and returns after minutes.

A full cache evicts a value for each new one, with or without a restart. So a *control* cluster gets
the same requests and is never restarted. `kept` is the share of the earlier values that survive,
divided by that share in the control. README.md in this directory describes the method.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count, product
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import Any, NamedTuple

from lib.compare.servers import SHIPPED
from lib.traces import Request, read_or_exit, read_whole_blocks
from replay import Run, serve
from restarts.lost_node import present, total

from p2pkv import Client, ring
from p2pkv.config import parse_size
from p2pkv.errors import P2PKVError
from p2pkv.host import SHM_DIRECTORY
from p2pkv.store.disk.folders import shape_for
from p2pkv.testing import selfdescribing
from p2pkv.testing.cluster import Cluster, NodeProcess, unsettled
from p2pkv.testing.observer import lacking

Row = dict[str, Any]
Options = argparse.Namespace

NODES = 3
DISK_TIMES = 8
"""A disk is so many times as large as its node's memory."""
FILL_TIMES = 1.2
"""Before anything is measured, the trace puts so many times as many blocks as fit."""
KEPT_MIN, EXTRA_START_S = 0.99, 1.0
"""The targets: the share of the values that stay, and what a restart may add to an empty start."""
UNPAIRED_SHARE = 0.02
"""Full nodes evict at their own pace, so about this share of the values has one of its two copies.
A returning node is sent those that it lacks, and drops those that the primary lacks."""
RECOMPUTED_SHARE = 0.01
"""If the cluster has not waited for a node, the trace puts some of its blocks again elsewhere. The
node is sent these, and they push about this share of the others off its full disk."""
PROBE_KEYS, PROBE_PAUSE_S = 64, 0.01
SETTLE_TIMEOUT_S, SETTLE_PAUSE_S = 600.0, 0.7
CLEAN_AFTER_S = 35.0
"""A crash comes this long after the fill, since disks distrust buckets that they have just got."""
ABSENCES = ("waited", "late", "crashed")


class Setup(NamedTuple):
    nodes: int
    copies: int
    disk: bool
    node_bytes: int
    """This is the size of a node's disk or, if it has none, of its memory."""
    block_bytes: int

    @property
    def blocks(self) -> int:
        """The cluster holds about so many distinct blocks."""
        return self.nodes * self.node_bytes // self.copies // self.block_bytes

    @property
    def unpaired_share(self) -> float:
        return UNPAIRED_SHARE if self.copies > 1 else 0

    @property
    def kept_min(self) -> float:
        """The target for ``kept``. A stop ends the open segment, so a full disk drops one early."""
        segment = 1 / shape_for(self.node_bytes, devices=1, buckets=1).segments if self.disk else 0
        return min(KEPT_MIN, 1 - self.unpaired_share) - segment


class Replay:
    """Plays the trace to one cluster, and checks every value that it reads."""

    def __init__(self, cluster: Cluster, kv: Client, setup: Setup, options: Options) -> None:
        self.cluster, self.kv, self.setup, self.options = cluster, kv, setup, options
        self.run = Run()
        self.played = self.calls = self.failed = 0
        self.slowest_s = 0.0
        self.put: list[bytes] = []
        """The keys that were missing, and so were put, since the fill."""
        self.before: list[bytes] = []
        """The keys that were there after the fill."""

    def fill(self) -> None:
        seen: set[bytes] = set()
        while len(seen) < FILL_TIMES * self.setup.blocks:
            keys = self._next().keys
            seen.update(keys)
            serve(self.kv, keys, self.setup.block_bytes, self.run)
            if self.played % 10 == 0:
                self.wait_for_disks()
        self.wait_for_disks()
        self.before = self.there(sorted(seen))

    def wait_for_disks(self) -> None:
        """The trace's minutes pass in seconds, in which the disks would skip blocks."""
        if self.setup.disk:
            self.cluster.wait(lambda: not total(self.kv, "disk_writes_waiting"), "disks write")

    def _next(self) -> Request:
        if self.played == len(self.options.requests):
            sys.exit("the trace has ended too early; choose smaller nodes or larger blocks")
        self.played += 1
        return self.options.requests[self.played - 1]

    def step(self) -> None:
        """Plays the next request."""
        keys = self._next().keys

        def get_and_put() -> None:
            self.put += set(keys).difference(self.there(keys))
            serve(self.kv, keys, self.setup.block_bytes, self.run)

        self._call(partial(self.read, keys) if self.options.read_only else get_and_put)

    def _call(self, call: Callable[[], object]) -> None:
        began = time.monotonic()
        self.calls += 1
        try:
            call()
        except P2PKVError as e:
            self.failed += 1
            print(f"a request has failed: {e!r}", file=sys.stderr)
        self.slowest_s = max(self.slowest_s, time.monotonic() - began)

    def probe(self, ended: Event) -> None:
        """Reads and overwrites a few small values all the time, since the trace's requests are too
        rare to meet each hand-over. A version older than the last acknowledged one is wrong."""
        acknowledged: dict[str, int] = {}

        def turn(key: str, version: int) -> None:
            found = self.kv.get(key)
            self.run.wrong += found is not None and int(found) < acknowledged.get(key, 0)
            self.kv.put(key, b"%d" % version)
            acknowledged[key] = version

        for version in count():
            if ended.wait(PROBE_PAUSE_S):
                return
            self._call(partial(turn, f"probe-{version % PROBE_KEYS}", version))

    @contextmanager
    def playing(self, pause_s: float, probing: bool) -> Iterator[None]:
        """Plays requests in the background for the time of the block."""
        ended = Event()

        def play() -> None:
            while not ended.wait(pause_s):
                self.step()

        with ThreadPoolExecutor(2) as threads:
            jobs = [threads.submit(play), *([threads.submit(self.probe, ended)] if probing else [])]
            try:
                yield
            finally:
                ended.set()
                for job in jobs:
                    job.result()

    def there(self, keys: Sequence[bytes]) -> list[bytes]:
        return [key for part in parts(keys, 1024) for key in present(self.kv, part)]

    def read(self, keys: Sequence[bytes]) -> int:
        """Returns how many of the keys have their right value."""
        right = 0
        for part in parts(keys, 64):
            for key, value in zip(part, self.kv.batch_get(part), strict=True):
                made = selfdescribing.make(key.decode(), "replay", self.setup.block_bytes)
                right += value == made
                self.run.wrong += value not in (None, made)
        return right

    def surviving(self, keys: Collection[bytes], verified: bool) -> float:
        """Returns the share of the keys that are there without having been put again.

        They are counted before they are read. A full disk writes the old blocks that are read
        again, and evicts others for them, so reading all values loses some by itself. For that
        reason too, a control that plays on does not verify.
        """
        there = self.there(sorted(set(keys).difference(self.put)))
        if not verified:
            return len(there) / len(keys)
        evicted = total(self.kv, "disk_evicted_total")
        unread = len(there) - self.read(there)
        unexplained = unread - (total(self.kv, "disk_evicted_total") - evicted)
        return (len(there) - max(unexplained, 0) - total(self.kv, "disk_corrupt_total")) / len(keys)

    def buckets_of(self, node: NodeProcess) -> Callable[[bytes], bool]:
        """Returns a test for the keys of which the node holds a copy now."""
        records = self.cluster.view().buckets
        held = {b for b, v in records.items() if node.name in (m.node for m in v.record.in_sync)}
        return lambda key: ring.bucket_of(key, len(records)) in held


def parts(keys: Sequence[bytes], size: int) -> Iterator[list[bytes]]:
    return (list(keys[at : at + size]) for at in range(0, len(keys), size))


@contextmanager
def replay_on(setup: Setup, options: Options, **settings: Any) -> Iterator[Replay]:
    """Starts nodes with the shipped timers. They do not balance load, which would move buckets."""
    settings = SHIPPED | {"balance_every_s": 0, "bucket_count": options.buckets} | settings
    settings["memory_limit_bytes"] = setup.node_bytes // (DISK_TIMES if setup.disk else 1)
    cluster = Cluster(0, replication_factor=setup.copies, **settings)
    with TemporaryDirectory(dir=options.folder) as folder, cluster:
        for number in range(setup.nodes):
            disk = {"disk_path": [f"{folder}/{number}"], "disk_limit": setup.node_bytes}
            more = disk | {"disk_writes_per_day": 0} if setup.disk else {}
            cluster.add_node(wait=False, etcd={"endpoints": cluster.etcd.endpoints}, **more)
        try:
            settle(cluster)
            with cluster.client(timeout=options.timeout) as kv:
                yield Replay(cluster, kv, setup, options)
        finally:
            if options.logs:
                print(*(node.log(1 << 20) for node in cluster), sep="\n", file=sys.stderr)


def settle(cluster: Cluster) -> None:
    """Waits until all nodes have their buckets and copies, and no record changes any more."""
    cluster.wait(lambda: all(node.serves for node in cluster), "the nodes serve")
    last = None

    def settled() -> bool:
        nonlocal last
        time.sleep(SETTLE_PAUSE_S)
        view = cluster.view()
        same, last = view.buckets == last, view.buckets
        return same and not (lacking(view) or unsettled(view, [node.name for node in cluster]))

    cluster.wait(settled, "the buckets are settled", SETTLE_TIMEOUT_S)


def control_shares(
    setup: Setup, options: Options, runs: Sequence[tuple[int, Callable[[bytes], bool]]]
) -> list[float]:
    """Returns what survives without a restart. Each run names how many requests it has played, and
    which of the earlier keys count."""
    shares = {}
    with replay_on(setup, options) as replay:
        replay.fill()
        for number, (played, counts) in sorted(enumerate(runs), key=lambda run: run[1][0]):
            while replay.played < played:
                replay.step()
                replay.wait_for_disks()
            shares[number] = replay.surviving([*filter(counts, replay.before)], verified=False)
    return [shares[number] for number in range(len(runs))]


def outcome(replay: Replay, keys: Collection[bytes]) -> Row:
    survived = replay.surviving(keys, verified=True)
    return {
        "values": len(keys),
        "survived": round(survived, 4),
        "requests": replay.calls,
        "failed": replay.failed,
        "slowest_s": round(replay.slowest_s, 2),
        "wrong": replay.run.wrong,
    }


def against_control(row: Row, control: float) -> Row:
    kept = round(row["survived"] / control, 4)
    return row | {"control_survived": round(control, 4), "kept": kept}


# -- a rolling restart


def restart_one(replay: Replay, node: NodeProcess) -> tuple[int, int]:
    """Returns the bytes that the others copied to the node afterwards, and those that were put into
    its buckets between the signal and the end of that copying."""

    def copied_bytes() -> int:
        others = (s for s in replay.kv.stats().values() if s.member.node != node.name)
        return int(sum(stats.figures["buckets_copied_bytes_total"] for stats in others))

    is_its, copied, put = replay.buckets_of(node), copied_bytes(), len(replay.put)
    node.terminate(SETTLE_TIMEOUT_S)
    time.sleep(replay.options.down_s)
    node.start()
    settle(replay.cluster)
    written = len(set(filter(is_its, replay.put[put:]))) * replay.setup.block_bytes
    return copied_bytes() - copied, written


def meets_targets(row: Row, setup: Setup) -> bool:
    sent_max = row["written_bytes"] + setup.unpaired_share * row["held_bytes"]
    return row["kept"] >= setup.kept_min and row["sent_bytes"] <= sent_max and not row["failed"]


def rolling(options: Options) -> Iterator[Row]:
    for copies, disks in product(options.copies, options.disks):
        setup = (
            Setup(NODES, int(copies), True, options.disk, options.disk_block_bytes)
            if disks == "yes"
            else Setup(NODES, int(copies), False, options.memory, options.block_bytes)
        )
        rows, runs = [], []
        for on_stop in options.on_stop:
            with replay_on(setup, options, on_stop=on_stop) as replay:
                replay.fill()
                began = time.monotonic()
                with replay.playing(1 / options.requests_per_s, probing=True):
                    moved = [restart_one(replay, node) for node in replay.cluster]
                row = {"row": "rolling", "on_stop": on_stop, "copies": setup.copies}
                row |= {"disk": setup.disk, "seconds": round(time.monotonic() - began, 1)}
                sent, written = map(sum, zip(*moved, strict=True))
                row |= {"sent_bytes": sent, "written_bytes": written}
                row |= {"held_bytes": len(replay.before) * setup.copies * setup.block_bytes}
                rows.append(row | outcome(replay, replay.before))
                runs.append((replay.played, bool))
        for row in map(against_control, rows, control_shares(setup, options, runs)):
            yield row | {"met": meets_targets(row, setup) if row["on_stop"] == "keep" else None}


# -- the time of one restart


def timed_restart(replay: Replay, keys: Sequence[bytes]) -> tuple[float, float]:
    """Returns the seconds from SIGTERM to the end of the process, and from there until the next
    process has looked these keys up and delivered the first."""
    (node,) = replay.cluster
    began = time.monotonic()
    node.terminate()
    ended = time.monotonic()
    node.start()
    replay.cluster.wait(lambda: node.serves, "the node serves")
    replay.there(keys)
    replay.read(keys[:1])
    return ended - began, time.monotonic() - ended


def spread(seconds: Sequence[float]) -> Row:
    figures = {"median": statistics.median(seconds), "min": min(seconds), "max": max(seconds)}
    return {name: round(figure, 2) for name, figure in figures.items()}


def start(options: Options) -> Iterator[Row]:
    size = options.block_bytes
    setup = Setup(1, 1, False, options.start_bytes, size)
    with (
        replay_on(setup, options, on_stop="keep") as full,
        replay_on(setup, options, on_stop="keep") as empty,
    ):
        full.fill()
        keys = list({ring.bucket_of(key, options.buckets): key for key in full.before}.values())
        file = full.cluster["n0"].arenas[0].stat().st_ino
        turns = [[timed_restart(r, keys) for r in (full, empty)] for _ in range(options.turns)]
        row: Row = {"row": "start", "value_bytes": len(full.before) * size}
        for name, times in zip(("full", "empty"), zip(*turns, strict=True), strict=True):
            row[f"{name}_stop_s"], row[f"{name}_start_s"] = map(spread, zip(*times, strict=True))
        row["extra_s"] = spread([sum(ours) - plain[1] for ours, plain in turns])
        row["same_file"] = full.cluster["n0"].arenas[0].stat().st_ino == file
        row |= {"kept": round(full.surviving(full.before, verified=True), 4)}
        row |= {"values": len(full.before), "wrong": full.run.wrong}
    quick = row["extra_s"]["median"] <= EXTRA_START_S
    yield row | {"met": quick and row["same_file"] and row["kept"] >= KEPT_MIN}


# -- a host that is away


def lose_shared_memory(node: NodeProcess) -> None:
    """Removes the files of a stopped node from /dev/shm, as a reboot of its host does."""
    disk_id = json.loads(Path(node.config.disk_path[0], "p2pkv.json").read_text())["disk_id"]
    digests = Path(SHM_DIRECTORY, f".p2pkv.{disk_id}.digests")
    for file in (*node.arenas, digests, node.kept_memory):
        file.unlink(missing_ok=True)


def away(options: Options) -> Iterator[Row]:
    setup = Setup(NODES, 1, True, options.disk, options.disk_block_bytes)
    for absence in options.absences:
        waits_s = 2 * options.away_s + 60 if absence == "waited" else 1
        with replay_on(setup, options, on_stop="keep", restart_timeout_s=waits_s) as replay:
            replay.fill()
            node = replay.cluster["n0"]
            is_its = replay.buckets_of(node)
            if absence == "crashed":
                time.sleep(CLEAN_AFTER_S)
                node.kill()
            else:
                node.terminate()
            lose_shared_memory(node)
            with replay.playing(options.away_s / options.away_requests, probing=False):
                time.sleep(options.away_s)
                began = time.monotonic()
                node.start()
                settle(replay.cluster)
                seconds = round(time.monotonic() - began, 1)
            put = set(replay.put)

            def counts(key: bytes, is_its: Any = is_its, put: Any = put) -> bool:
                return is_its(key) and key not in put

            row = {"row": "away", "absence": absence, "away_s": options.away_s, "seconds": seconds}
            row |= outcome(replay, [*filter(counts, replay.before)])
        row = against_control(row, *control_shares(setup, options, [(replay.played, counts)]))
        recomputed = 0 if absence == "waited" else RECOMPUTED_SHARE
        yield row | {"met": row["kept"] >= setup.kept_min - recomputed}


ROWS = {"rolling": rolling, "start": start, "away": away}


def arguments(words: Sequence[str] | None) -> Options:
    parser = argparse.ArgumentParser(
        description=__doc__.splitlines()[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument

    def choose(option: str, known: Collection[str], what: str) -> None:
        def chosen(text: str) -> list[str]:
            if not set(text.split(",")) <= set(known):
                raise argparse.ArgumentTypeError(f"{text!r} must be some of {','.join(known)}")
            return text.split(",")

        add(option, type=chosen, default=",".join(known), metavar="A,B", help=what)

    add("--trace", type=Path, required=True)
    add("--json", action="store_true", help="print each row as a line of JSON")
    add("--logs", action="store_true", help="print the nodes' logs to stderr")
    add("--folder", type=Path, help="a directory on the drive to use")
    choose("--rows", ROWS, "what to measure")
    add("--buckets", type=int, default=SHIPPED["bucket_count"], help="buckets per cluster")
    add("--timeout", type=float, default=30, help="timeout of each call, in seconds")
    add("--read-only", action="store_true", help="after the fill, the trace only reads")
    add(
        "--memory", type=parse_size, default="1GiB", help="rolling: memory of a node without a disk"
    )
    add("--disk", type=parse_size, default="4GiB", help="rolling, away: disk size of each node")
    add(
        "--block-bytes", type=parse_size, default="64KiB", help="block size in nodes without a disk"
    )
    add(
        "--disk-block-bytes",
        type=parse_size,
        default="256KiB",
        help="block size in nodes with a disk",
    )
    choose("--copies", ("1", "2"), "rolling")
    choose("--disks", ("no", "yes"), "rolling")
    choose("--on-stop", ("keep", "drain"), "rolling")
    add("--requests-per-s", type=float, default=2, help="rolling: request rate")
    add("--down-s", type=float, default=2, help="rolling: each node's downtime")
    add("--start-bytes", type=parse_size, default="4GiB", help="start: the memory of the node")
    add("--turns", type=int, default=7, help="start: the restarts of each node")
    choose("--absences", ABSENCES, "away: how the host leaves")
    add("--away-s", type=float, default=600, help="away: the node's downtime")
    add("--away-requests", type=int, default=100, help="away: requests during the downtime")
    options = parser.parse_args(words)
    options.requests = read_or_exit(parser, options.trace, read_whole_blocks)
    return options


def main(words: Sequence[str] | None = None) -> int:
    """Returns 1 if a value was wrong or a target was missed."""
    options, failed = arguments(words), False
    for name in options.rows:
        for row in ROWS[name](options):
            lines = "".join(f"{field:20}{value}\n" for field, value in row.items())
            print(json.dumps(row) if options.json else lines, flush=True)
            failed |= row["met"] is False or row["wrong"] > 0
    return int(failed)


if __name__ == "__main__":
    raise SystemExit(main())
