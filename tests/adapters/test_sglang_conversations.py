"""Which paths of SGLang's tree the linker must still write back."""

from p2pkv.adapters.sglang.linker.conversations import Conversation, Conversations


def turn(node, pages, prompt, *, is_dirty=True, checkpoints=()):
    """A page's hash is the text up to it, as in a chain of hashes."""
    hashes = [pages[: at + 1].encode() for at in range(len(pages))]
    return Conversation(node, hashes, prompt, is_dirty, checkpoints=list(checkpoints))


def test_the_next_turn_replaces_a_conversation():
    known, first, second = Conversations(), turn(1, "sab", 2), turn(2, "sabcd", 4)
    known.add(first, [1])
    known.add(second, [1, 2])
    assert list(known.newest_first()) == [second]
    known.mark(second, is_dirty=False)
    assert not known.are_any_dirty


def test_a_turn_that_drops_the_last_output_leaves_only_that_output_to_write_back():
    known, first, second = Conversations(), turn(1, "sabc", 2), turn(3, "saxy", 4)
    known.add(first, [1])
    known.add(second, [2, 3])
    assert (first.start, second.start) == (2, 0)
    assert known.at([1]) == [first]


def test_the_last_of_several_samples_writes_their_prompt_back():
    known, samples = Conversations(), [turn(n, f"sa{n}{n}", 2) for n in range(3)]
    for sample in samples:
        known.add(sample, [9, sample.node])
    assert [sample.start for sample in samples] == [2, 2, 0]


def test_conversations_that_share_only_a_system_prompt_each_write_it_back():
    known, first, second = Conversations(), turn(1, "sabc", 3), turn(2, "sxyz", 3)
    known.add(first, [1])
    known.add(second, [9, 2])
    assert (first.start, second.start) == (0, 0)


def test_a_conversation_keeps_its_last_three_checkpoints():
    known, outdated = Conversations(), []
    for end in range(1, 6):
        last = turn(end, "abcde"[:end], end, checkpoints=[end])
        outdated += known.add(last, range(1, end + 1))
    assert (outdated, last.checkpoints) == ([1, 2], [3, 4, 5])


def test_a_branch_inherits_no_checkpoint_from_beyond_its_fork():
    known, branch = Conversations(), turn(3, "saxyz", 5, checkpoints=[5])
    known.add(turn(1, "sabc", 2, checkpoints=[2, 4]), [1])
    assert known.add(branch, [2, 3]) == []
    assert branch.checkpoints == [2, 5]


def test_a_recall_gets_the_conversation_with_most_of_its_pages():
    known, short, long = Conversations(), turn(1, "sab", 3), turn(2, "saxy", 4)
    known.add(short, [1])
    known.add(long, [9, 2])
    assert known.holding(turn(0, "saxyq", 0).hashes[1:], 1) == (long, 4)
    assert known.holding(turn(0, "sabq", 0).hashes, 0) == (short, 3)
    assert known.holding(turn(0, "sq", 0).hashes[1:], 1) is None
    assert known.holding([], 0) is None
    assert known.holding([b"s"], 100) is None


def test_a_removed_conversation_is_not_continued():
    known, first, second = Conversations(), turn(1, "sab", 2, checkpoints=[2]), turn(2, "sax", 3)
    known.add(first, [1])
    known.clear()
    assert not known.has(first)
    known.add(second, [2])
    assert second.checkpoints == []


def test_the_rest_of_a_partly_evicted_conversation_stays_dirty():
    known, whole = Conversations(), turn(2, "sabcd", 4, checkpoints=[2, 4, 5])
    known.add(whole.up_to(1, 3), [1])
    (rest,) = known.at([1])
    assert (rest.hashes, rest.anchor, rest.checkpoints) == (whole.hashes[:3], 3, [2])
    assert known.are_any_dirty
