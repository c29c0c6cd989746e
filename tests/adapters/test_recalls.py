"""The decisions of the recall protocol, between engines whose messages the test delivers."""

import pytest
from msgspec import msgpack

from p2pkv.adapters.exclusive import recalls
from p2pkv.adapters.exclusive.recalls import Message, Outcome, Recalls
from p2pkv.adapters.placement.directory import SPANS_MAX, DirectoryEntry, leads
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

    def deliver(self, now=0, refusal=None):
        while self.sent:
            engine, message = self.sent.pop(0)
            (self.holder if engine == HOLDER else self.requester).received(message, refusal, now)

    def ask(self, now=0, compute_s=2.0, wait=None, start=0, names=(b"name",)):
        wait = wait or Recalls.begin(compute_s)
        return self.requester.ask(wait, HOLDER, "digest", start, names, now) and wait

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
@pytest.mark.parametrize("engine", [1, 500])
def test_the_flag_for_recalls_changes_nothing_else_in_an_entry(homes, announces, engine):
    plain, flagged = (
        DirectoryEntry.decode(
            DirectoryEntry.of(homes, 5, announces=announces, engine=engine, recalls=flag).encode()
        )
        for flag in (False, True)
    )
    assert (plain.recalls, flagged.recalls) == (False, True)
    assert (flagged.engine, flagged.announces(5)) == (engine, announces)
    last = range(max(0, len(homes) - 40), len(homes))
    assert [*leads({last[-1]: flagged}, last, 64)] == [*leads({last[-1]: plain}, last, 64)]
