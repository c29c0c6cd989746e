"""Which earlier checkpoint ages with a turn of a conversation."""

from vllmside import chain

from p2pkv.adapters.vllm.scheduler.exclusive.checkpoints import RECENT_TURNS, Checkpoints

SYSTEM = chain(2, seed=255)


class Chat:
    """Each message and each answer has two blocks. A checkpoint is described by its prompt."""

    def __init__(self):
        self.checkpoints, self.seeds = Checkpoints(), (n.to_bytes(4) for n in range(1 << 30))

    def turn(self, history):
        """Returns the prompt, the prompt with its answer, and the checkpoint that is kept."""
        whole = [*history, *(next(self.seeds) for _ in range(4))]
        prompt = whole[:-2]
        ends = len(prompt), len(whole)
        kept = self.checkpoints.finished(whole, len(prompt), ends, [len(SYSTEM)], lambda: prompt)
        return prompt, whole, kept

    def user_message_and_tool_calls(self, history, calls=3):
        prompt, whole, kept = self.turn(history)
        assert not kept
        for _ in range(calls):
            _, whole, kept = self.turn(whole)
        return prompt, kept


def test_tool_calls_keep_the_last_user_messages_checkpoint_once_a_prompt_has_continued_one():
    chat = Chat()
    first, kept = chat.user_message_and_tool_calls(SYSTEM)
    assert not kept
    second, kept = chat.user_message_and_tool_calls(first)
    assert kept == second
    other, kept = chat.user_message_and_tool_calls(SYSTEM)
    assert kept == other


def test_none_is_kept_if_every_turn_continues_the_previous_prompt_or_answer():
    chat, history = Chat(), SYSTEM
    for _ in range(3):
        history, _, _ = chat.turn(history)
    assert not chat.user_message_and_tool_calls(history)[1]
    assert not chat.user_message_and_tool_calls(SYSTEM)[1]


def test_none_is_kept_once_such_prompts_have_stopped():
    chat = Chat()
    first, _ = chat.user_message_and_tool_calls(SYSTEM)
    assert not chat.user_message_and_tool_calls(first, RECENT_TURNS)[1]


def test_the_last_checkpoint_of_a_prompt_is_found():
    chat = Chat()
    prompt, whole, _ = chat.turn(SYSTEM)
    last = chat.checkpoints.last
    assert [last(whole + chain(3)), last(prompt + chain(3)), last(SYSTEM + chain(3))] == [6, 4, 2]
    assert last(whole + chain(3), start=6) == 0


def test_a_checkpoint_beyond_the_hashes_is_ignored():
    checkpoints = Checkpoints()
    checkpoints.finished(SYSTEM, 3, [1, 3], [0], tuple)
    assert checkpoints.last(SYSTEM + chain(2)) == 1
