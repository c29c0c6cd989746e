"""Which UCX worker a client gets, and when workers are replaced and destroyed."""

from __future__ import annotations

import itertools
import random

from p2pkv.transport.rdma.worker_rotation import DEPARTURES_MAX, RETIRED_MAX, UcxWorkerRotation


class Node:
    """Does what a rotation asks for. Workers are numbers."""

    def __init__(self) -> None:
        self.rotation = UcxWorkerRotation(0)
        self.destroyed: list[int] = []
        self._numbers = itertools.count()

    def attach(self, process: bytes = b"", is_node: bool = False) -> tuple[bytes, int]:
        session = b"%d" % next(self._numbers)
        return session, self.rotation.attach(session, process or session, is_node)

    def detach(self, session: bytes) -> None:
        self.rotation.detach(session)
        self.destroyed += self.rotation.take_unused()
        if self.rotation.wants_worker:
            self.rotation.replace(self.rotation.current + 1)
            self.destroyed += self.rotation.take_unused()

    def come_and_go(self, clients: int = DEPARTURES_MAX, process: bytes = b"") -> None:
        for _ in range(clients):
            self.detach(self.attach(process)[0])


def test_a_worker_is_replaced_and_destroyed_once_enough_clients_have_left_it() -> None:
    node = Node()
    node.come_and_go(DEPARTURES_MAX - 1)
    node.detach(b"never attached")
    assert (node.rotation.current, node.destroyed) == (0, [])
    node.come_and_go(1)
    assert (node.rotation.current, node.destroyed) == (1, [0])


def test_a_process_leaves_only_with_its_last_session() -> None:
    node = Node()
    staying, _ = node.attach(b"process")
    node.come_and_go(process=b"process")
    assert node.rotation.current == 0
    node.detach(staying)
    node.come_and_go(DEPARTURES_MAX - 1, b"process")
    assert node.rotation.current == 1


def test_a_retired_worker_serves_the_processes_that_it_has_until_they_leave() -> None:
    node = Node()
    first, _ = node.attach(b"process")
    node.come_and_go()
    second, worker = node.attach(b"process")
    assert (worker, node.attach()[1]) == (0, 1)
    node.detach(first)
    assert not node.destroyed
    node.detach(second)
    assert node.destroyed == [0]


def test_a_session_that_attaches_again_keeps_its_worker_and_leaves_once() -> None:
    node = Node()
    session, _ = node.attach(b"process")
    node.come_and_go()
    assert node.rotation.attach(session, b"process", False) == 0
    assert node.rotation.attach(session, b"another engine", False) == 1
    assert node.rotation.take_unused() == [0]


def test_other_nodes_keep_only_one_worker_alive() -> None:
    node = Node()
    for _ in range(2 * RETIRED_MAX):
        assert node.attach(is_node=True)[1] == 0
        node.come_and_go()
    assert (node.rotation.current, node.rotation.retired) == (2 * RETIRED_MAX, [0])


def test_replacing_pauses_while_too_many_workers_have_clients() -> None:
    node = Node()
    staying = []
    for _ in range(RETIRED_MAX + 2):
        staying.append(node.attach()[0])
        node.come_and_go()
    assert (node.rotation.current, node.destroyed) == (RETIRED_MAX, [])
    node.detach(staying[1])
    assert (node.rotation.current, node.destroyed) == (RETIRED_MAX + 1, [1])


def test_a_worker_without_clients_is_replaced_however_many_are_retired() -> None:
    node = Node()
    for _ in range(RETIRED_MAX):
        node.attach()
        node.come_and_go()
    node.come_and_go()
    assert node.destroyed == [RETIRED_MAX]


def test_a_new_worker_is_discarded_if_replacing_would_now_exceed_retired_max() -> None:
    node = Node()
    for _ in range(RETIRED_MAX):
        node.attach()
        node.come_and_go()
    for _ in range(DEPARTURES_MAX):
        node.rotation.detach(node.attach()[0])
    assert node.rotation.wants_worker
    node.attach()
    assert not node.rotation.replace(99)
    assert (node.rotation.current, node.rotation.take_unused()) == (RETIRED_MAX, [99])


def test_no_worker_is_destroyed_while_a_session_uses_it() -> None:
    chance, node = random.Random(1), Node()
    live: dict[bytes, int] = {}
    for _ in range(5000):
        if chance.random() < len(live) / 20:
            session = chance.choice(list(live))
            del live[session]
            node.detach(session)
        else:
            session, worker = node.attach(b"p%d" % chance.randrange(30), chance.random() < 0.05)
            live[session] = worker
        assert set(live.values()).isdisjoint(node.destroyed)
        assert len(node.rotation.retired) <= RETIRED_MAX
    assert len(node.destroyed) > 10
