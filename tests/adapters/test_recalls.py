"""The decisions of the recall protocol, between engines whose messages the test delivers."""

import pytest
from msgspec import msgpack

from p2pkv.adapters.exclusive import recalls
from p2pkv.adapters.exclusive.recalls import Message, Outcome, Recalls
from p2pkv.adapters.placement.directory import ENGINE_MAX, SPANS_MAX, DirectoryEntry, leads
from p2pkv.adapters.vllm.scheduler.exclusive.queued_work import QueuedWork
from p2pkv.clock import SECOND_NS as S

REQUESTER, HOLDER = 1, 2


class Engines:
    def __init__(self):
        self.sent, self.counted = [], []
        self.requester, self.holder = (
            Recalls(engine, self._post, lambda *counted: self.counted.append(counted))
            for engine in (REQUESTER, HOLDER)
        )

    def _post(self, engine, message):
        self.sent.append((engine, msgpack.decode(msgpack.encode(message), type=Message)))

    def deliver(self, now=0, refusal=None, delay_ns=0):
        while self.sent:
            engine, message = self.sent.pop(0)
            receiver = self.holder if engine == HOLDER else self.requester
            receiver.received(message, refusal, now, delay_ns)

    def ask(self, now=0, compute_s=2.0, wait=None, start=0, names=(b"name",)):
        wait = wait or Recalls.begin(compute_s)
        return self.requester.ask(wait, HOLDER, "digest", range(start, 100), names, now) and wait

    def answer_all(self, outcome=Outcome.WRITTEN):
        self.deliver()
        for accepted in self.holder.accepted[:]:
            self.holder.answer(accepted, outcome)
        self.deliver()


@pytest.fixture
def engines():
    return Engines()


def test_concurrent_recalls_each_get_their_own_answer(engines):
    waits = [engines.ask(start=start) for start in range(3)]
    engines.deliver()
    _, second, third = engines.holder.accepted
    engines.holder.answer(third, Outcome.NOT_HELD)
    engines.holder.answer(second, Outcome.WRITTEN)
    engines.sent *= 2
    engines.deliver()
    assert [engines.requester.has_ended(wait, S) for wait in waits] == [False, True, True]
    assert engines.counted == [(Outcome.WRITTEN, S), (Outcome.NOT_HELD, S)]


@pytest.mark.parametrize(
    ("compute_s", "wait_s"), [(0.5, 0.5), (None, recalls.UNTIMED_WAIT_S), (99, recalls.WAIT_MAX_S)]
)
def test_a_request_waits_for_a_recall_no_longer_than_computing_takes(engines, compute_s, wait_s):
    wait, end = engines.ask(compute_s=compute_s), int(wait_s * S)
    assert [engines.requester.has_ended(wait, now) for now in (end - 1, end)] == [False, True]
    assert wait.outcome is Outcome.TIMED_OUT


def test_all_recalls_of_a_request_share_one_time_limit_and_none_is_repeated(engines):
    wait = engines.ask()
    engines.answer_all()
    assert engines.requester.has_ended(wait, S)
    assert not engines.ask(S, wait=wait)
    assert engines.ask(9 * S, wait=wait, start=16)
    assert [engines.requester.has_ended(wait, now) for now in (10 * S - 1, 10 * S)] == [False, True]
    assert not engines.ask(10 * S, wait=wait, start=32)


def test_a_hung_holder_costs_one_wait_until_it_answers_again(engines):
    assert engines.requester.has_ended(engines.ask(), 2 * S)
    for now in 2 * S, 100 * S:
        assert engines.requester.has_ended(engines.ask(now), now)
    assert [waited for _, waited in engines.counted] == [2 * S, 0, 0]
    engines.answer_all(Outcome.TIMED_OUT)
    assert not engines.requester.has_ended(engines.ask(101 * S), 102 * S)


def test_a_slow_holder_costs_one_wait_until_it_is_in_time_again(engines):
    assert engines.requester.has_ended(engines.ask(), 2 * S)
    for now in 3 * S, 4 * S:
        engines.answer_all(Outcome.TIMED_OUT)
        assert engines.requester.has_ended(engines.ask(now), now)
    engines.answer_all(Outcome.TIMED_OUT)
    assert not engines.requester.has_ended(engines.ask(5 * S, compute_s=3), 6 * S)
    engines.answer_all()
    assert not engines.requester.has_ended(engines.ask(7 * S), 8 * S)


def test_one_short_timeout_is_soon_forgotten(engines):
    assert engines.requester.has_ended(engines.ask(compute_s=0.25), S // 4)
    engines.answer_all(Outcome.TIMED_OUT)
    assert not engines.requester.has_ended(engines.ask(3 * S, compute_s=0.25), 3 * S)


@pytest.mark.parametrize(("delay_s", "outcome"), [(1.4, None), (1.6, Outcome.REFUSED)])
def test_a_busy_holder_refuses_at_once_what_cannot_arrive_in_time(engines, delay_s, outcome):
    wait = engines.ask()
    engines.deliver(delay_ns=int(delay_s * S))
    assert (engines.requester.has_ended(wait, 0), wait.outcome) == (bool(outcome), outcome)
    assert len(engines.holder.accepted) == (not outcome)


@pytest.mark.parametrize("outcome", sorted(set(Outcome) - {Outcome.UNREACHABLE}))
def test_a_holder_learns_once_of_each_recall_that_it_has_failed(engines, outcome):
    wait = engines.ask(start=40)
    engines.answer_all(outcome)
    assert engines.requester.has_ended(wait, S)
    engines.deliver()
    assert [engines.holder.take_missed() for _ in range(2)] == [60 * outcome.has_failed, 0]


def test_a_request_looks_for_announced_blocks_ever_more_rarely_and_needs_no_answer(engines):
    wait = engines.ask()
    engines.deliver()
    engines.holder.announce(engines.holder.accepted[0], 64)
    engines.deliver()
    assert (engines.requester.has_ended(wait, 0), wait.end) == (False, 64)
    looks = []
    while wait.look_at < S:
        looks.append(wait.look_at)
        engines.requester.looked(wait, wait.look_at, has_arrived=False)
    assert (looks[0], len(looks)) == (S // 100, 18)
    engines.requester.looked(wait, S, has_arrived=True)
    engines.answer_all(Outcome.TIMED_OUT)
    assert engines.requester.has_ended(wait, S)
    assert (engines.counted, engines.sent) == ([(Outcome.WRITTEN, S)], [])


@pytest.mark.parametrize("unreturned", [0, 1], ids=["synchronous", "asynchronous"])
def test_a_write_back_waits_for_the_steps_in_flight_at_their_latest_pace(unreturned):
    work, steps = QueuedWork(), unreturned + 1
    work.planned({"a": 100}, 0, 1, 0)
    assert work.left_ns(0) == 100
    for now in range(0, 1500, 300):  # The steps take three times as long as usual.
        work.planned({"a": 100}, unreturned, 1, now)
    assert [work.left_ns(at) for at in (1200, 1210, 9000)] == [300 * steps, 300 * steps - 10, 0]
    now = 1200
    for step_ns in 300, 300 if unreturned else 50, 50, 50:
        work.planned({"a": 1}, unreturned, 1, now := now + step_ns)
    assert work.left_ns(now) == 50 * steps
    work.planned({"b": 100}, 0, 1, S)  # A decode step's overhead says nothing about prefills.
    assert work.left_ns(S) == 300


def test_a_pause_between_two_requests_is_not_taken_for_a_step():
    work = QueuedWork()
    work.planned({"a": 100}, 0, 1, 0)
    work.planned({"b": 100}, 0, 1, S)
    assert work.left_ns(S) == 100


def test_a_short_recall_that_times_out_does_not_stop_a_long_one(engines):
    assert engines.requester.has_ended(engines.ask(compute_s=0.02), S // 10)
    assert not engines.requester.has_ended(engines.ask(S // 10), S)


def test_a_recall_that_cannot_be_delivered_ends_at_once(engines):
    wait = engines.ask()
    engines.requester.undelivered(engines.sent.pop()[1])
    assert engines.requester.has_ended(wait, 0)
    assert wait.outcome is Outcome.UNREACHABLE


def test_a_flood_of_recalls_is_refused_beyond_the_holders_queue(engines):
    names = [b"n"] * (recalls.NAMES_MAX + 1)
    waits = [engines.ask(names=names) for _ in range(recalls.QUEUED_MAX + 3)]
    engines.deliver()
    sizes = [len(each.recall.names) for each in engines.holder.accepted]
    assert sizes == [recalls.NAMES_MAX] * recalls.QUEUED_MAX
    ended = [wait.outcome for wait in waits if engines.requester.has_ended(wait, 0)]
    assert ended == [Outcome.REFUSED] * 3


def test_an_answer_to_an_aborted_request_is_dropped(engines):
    engines.requester.cancel(aborted := engines.ask())
    engines.answer_all()
    assert not engines.requester.has_ended(engines.ask(), 0)
    assert (aborted.outcome, engines.counted) == (None, [])


@pytest.mark.parametrize("homes", [[7], list(range(1, 2 * SPANS_MAX))])
@pytest.mark.parametrize("announces", [False, True])
@pytest.mark.parametrize("engine", [1, 500, 1 << 16, (1 << 47) + 1, ENGINE_MAX])
def test_the_flag_for_recalls_changes_nothing_else_in_an_entry(homes, announces, engine):
    plain, flagged = (
        DirectoryEntry.decode(
            DirectoryEntry.of(homes, 5, announces=announces, engine=engine, recalls=flag).encode()
        )
        for flag in (False, True)
    )
    assert (plain.recalls, flagged.recalls) == (False, True)
    assert (plain.engine, flagged.engine, flagged.announces(5)) == (engine, engine, announces)
    last = range(max(0, len(homes) - 40), len(homes))
    assert [*leads({last[-1]: flagged}, last, 64)] == [*leads({last[-1]: plain}, last, 64)]
