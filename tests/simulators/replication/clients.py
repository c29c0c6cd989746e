"""Simulated clients that read and write, and record their histories."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from p2pkv.protocol.replica_messages import WRITE_ONCE, Op, OpKind
from p2pkv.protocol.wire import Status
from p2pkv.store.objects import IF_ABSENT
from p2pkv.store.replication_log import Results, Row
from p2pkv.testing.linearizability import Kind, Operation, check
from p2pkv.types import BucketId
from simulators.replication import plan as measures
from simulators.replication.audit import InvariantViolation
from simulators.replication.objects import TTL_MS

if TYPE_CHECKING:
    from simulators.replication.node import Life, SimNode, Surroundings

NOT_HERE = "not here"
ONCE = 1 << 30
"""The lowest write-once value. Ordinary values count up from 1, and never get this high."""

WEIGHTS = {
    "get": 8,
    "put": 8,
    "put_if_absent": 3,
    "delete": 3,
    "delete_range": 1,
    "expire": 1,
}
KINDS = [kind for kind, weight in WEIGHTS.items() for _ in range(weight)]
CALLS = list(itertools.product(KINDS, range(measures.BUCKETS), range(measures.KEYS)))
GETS = [call for call in CALLS if call[0] == "get"]


def key_of(bucket: int, number: int) -> bytes:
    return b"b%d/k%d" % (bucket, number)


class Records:
    """The history of each key in each generation of its bucket."""

    def __init__(self) -> None:
        self.histories: dict[tuple[int, int, bytes], list[list[Any]]] = {}
        self.acknowledged = 0
        self.quorum_leased = 0
        """The number of reads that could be served only because of a quorum read lease."""
        self.values = itertools.count(1)

    def begin(
        self,
        bucket: int,
        generation: int,
        kind: Kind,
        key: bytes,
        value: Any,
        called: int,
        who: str,
    ) -> list[Any]:
        """Adds an operation to the key's history, and returns its mutable row.

        The row's last two fields, the return time and result, stay None (outcome unknown) until the
        client receives a response.
        """
        row = [who, kind, value, called, None, None]
        self.histories.setdefault((bucket, generation, key), []).append(row)
        return row

    def operations(self) -> dict[tuple[int, int, bytes], list[Operation]]:
        found = {}
        for place, rows in self.histories.items():
            found[place] = [
                Operation(kind, called, returned, value, result, who)
                for who, kind, value, called, returned, result in rows
            ]
        return found


class SimClient:
    """A client that sends random requests, each after the previous response or timeout."""

    def __init__(self, around: Surroundings, nodes: list[SimNode], records: Records, number: int):
        self.around = around
        self.world = around.world
        self.nodes = nodes
        self.records = records
        self.name = f"c{number}"
        self.stopped = False
        self.calls = GETS if number < around.plan.readers else CALLS
        self._guess: dict[int, int] = {}
        self._interval_ns = (
            around.world.rng.choice([60] if around.plan.short else [4, 10, 25]) * 1_000_000
        )
        self.world.after(self.world.rng.random() * 100e6, self._call)

    def _call(self) -> None:
        if self.stopped:
            return
        world, lull = self.world, self.around.plan.lull
        if world.now in lull:
            world.after(lull.stop - world.now, self._call)
        else:
            self.call(*world.rng.choice(self.calls))

    def call(self, kind: str, bucket: int, number: int) -> None:
        rng, world = self.world.rng, self.world
        target = self._guess.get(bucket)
        if target is None or rng.random() < 0.05:
            target = rng.randrange(len(self.nodes))
        called = world.now
        state: dict[str, Any] = {"open": True, "rows": []}

        def finish(result: Any) -> None:
            if not state["open"]:
                return
            state["open"] = False
            self._guess[bucket] = target
            if result is NOT_HERE or result is None:
                self._guess.pop(bucket, None)
            else:
                self._returned(state["rows"], result)
            world.after(rng.expovariate(1.0) * self._interval_ns, self._call)

        def reply(result: Any) -> None:
            if rng.random() >= self.around.network.loss:
                world.after(self.around.network.delay_ns(), finish, result)

        def arrive() -> None:
            node = self.nodes[target]
            if node.life is not None:
                node.do(node.life, serve, node.life)

        def serve(life: Life) -> None:
            life.asked_ns = life.now
            Served(life, self.records, self.name, called, state["rows"], reply).serve(
                kind, BucketId(bucket), number
            )

        if rng.random() >= self.around.network.loss:
            world.after(self.around.network.delay_ns(), arrive)
        world.after(measures.CLIENT_TIMEOUT_NS, finish, None)

    def _returned(self, rows: list[list[Any]], result: Any) -> None:
        for row, outcome in zip(rows, result, strict=True):
            row[-2], row[-1] = self.world.now, outcome
            self.records.acknowledged += 1


class Served:
    """One request at a node: submits it to the log, and responds with the log's result."""

    def __init__(
        self, life: Life, records: Records, client: str, called: int, rows: list[Any], reply: Any
    ) -> None:
        self.life = life
        self.records = records
        self.client = client
        self.called = called
        self.rows = rows
        self.reply = reply

    def serve(self, kind: str, bucket: BucketId, number: int) -> None:
        life = self.life
        replica = life.replicas.get(bucket)
        if replica is None or life.fenced(life.now):
            self.reply(NOT_HERE)
            return
        self.bucket, self.replica, self.key = bucket, replica, key_of(bucket, number)
        if kind == "get":
            self._get()
        elif not replica.log.writable:
            self.reply(NOT_HERE)
        else:
            getattr(self, f"_{kind}")()
            life.replicas.settle(life.now)

    def _row(self, kind: Kind, key: bytes, value: Any = None) -> list[Any]:
        row = self.records.begin(
            self.bucket, self.replica.generation, kind, key, value, self.called, self.client
        )
        self.rows.append(row)
        return row

    def _get(self) -> None:
        if self.life.may_read(self.bucket):
            self.life.auditor.may_read(self.life, self.bucket)
        elif self.life.has_quorum_lease(self.bucket) and (
            self.replica.serving or self._is_settled()
        ):
            self.records.quorum_leased += 1
        else:
            self.reply(NOT_HERE)
            return
        found = self.life.objects.content(self.bucket).get(self.key)
        if found or not self.life.plan.evictions:
            self._read(Kind.GET, found[0] if found else None)
        # Keep this miss out of the history: the value may be evicted here but survive on another
        # replica. The auditor checks separately that only evicted values are missing.
        else:
            self.reply([])

    def _is_settled(self) -> bool:
        return any(self.life.replicas.logs.settled([self.bucket], [self.key], self.life.now))

    def _read(self, kind: Kind, result: Any, value: Any = None) -> None:
        """Responds immediately, since the operation changes nothing."""
        self._row(kind, self.key, value)
        self.reply([result])

    def _put(self) -> None:
        value = next(self.records.values)
        if row := self.life.objects.stage(self.bucket, self.key, value):
            self._row(Kind.PUT, self.key, value)
            self._submit(OpKind.PUT, row)
        else:  # The key has a write-once value.
            self.reply([])

    def _put_once(self) -> None:
        """Puts a write-once value, derived from the key so that every put has the same bytes."""
        value = ONCE + int(self.key[-1:])
        if self.life.may_read(self.bucket) and (
            row := self.life.objects.stage(self.bucket, self.key, value, WRITE_ONCE)
        ):
            self._submit(OpKind.PUT, row)
        else:
            self.reply(NOT_HERE)

    def _put_if_absent(self) -> None:
        value = next(self.records.values)
        # A rejected conditional put reveals that the key exists, so it needs read leases.
        if not self.life.may_read(self.bucket):
            self.reply(NOT_HERE)
        elif row := self.life.objects.stage(self.bucket, self.key, value, IF_ABSENT):
            self._row(Kind.PUT_IF_ABSENT, self.key, value)
            self._submit(OpKind.PUT, row)
        else:
            self._read(Kind.PUT_IF_ABSENT, False, value)

    def _delete(self) -> None:
        self._row(Kind.DELETE, self.key)
        self._submit(OpKind.DELETE)

    def _delete_range(self) -> None:
        """Deletes one chunk of a range."""
        life, before = self.life, self.life.prospect(self.bucket)
        keys = [key_of(self.bucket, number) for number in range(measures.KEYS)]
        limit = keys.index(self.key) + 1 if life.plan.range_chunks else len(keys)
        response = self._response_handler(lambda _: [key in before for key in keys])
        count, more, _ = life.replicas.logs.submit_range(
            self.bucket, b"b", limit, response, life.now
        )
        left = life.prospect(self.bucket)
        keys = [key for key in keys if not more or (key in before and key not in left)]
        for key in keys:
            self._row(Kind.DELETE, key)
        if (count != len(before) - len(left) or bool(left) != more) and not life.plan.disks:
            raise InvariantViolation(
                f"count: {life.me} deletes {count} keys of {before}, and leaves {left}"
            )

    def _expire(self) -> None:
        self._submit(OpKind.EXPIRE)

    def _submit(self, kind: OpKind, row: Row | None = None) -> None:
        op = Op(kind, b"", ttl_ms=TTL_MS if kind == OpKind.EXPIRE else 0)
        rows = [row or (self.bucket, self.key, 0, 0)]
        response = self._response_handler(lambda done: [done] * len(self.rows))
        self.life.replicas.logs.submit(op, rows, response, self.life.now)

    def _response_handler(
        self, outcomes: Callable[[bool], list[bool]]
    ) -> Callable[[Results], None]:
        def on_response(results: Results) -> None:
            [(status, _)] = results
            done = status in (Status.OK, Status.NOT_ENOUGH_REPLICAS)
            self.reply(None if status == Status.INDETERMINATE else outcomes(done))

        return on_response


def check_histories(records: Records, evictions: bool = False) -> None:
    """Raises InvariantViolation if any key's history is not linearizable."""
    for place, operations in records.operations().items():
        known = [
            op
            for op in operations
            if op.returned is not None or op.kind in (Kind.PUT, Kind.DELETE, Kind.PUT_IF_ABSENT)
        ]
        violation = check(known, evictions=evictions)
        if violation is not None:
            raise InvariantViolation(f"history: bucket, generation, key {place}: {violation}")
