"""The record by which an engine tells evicted blocks from new ones."""

from p2pkv.adapters.blocks.computed_blocks import EVERY, NAMES_MAX, ComputedBlocks


def names(prefix, count):
    return [b"%d/%d" % (prefix, at) for at in range(count)]


def test_a_branching_prompt_is_seen_up_to_its_last_sampled_block():
    history, first = ComputedBlocks(), names(0, 100)
    history.add(first, 0, prompt=90)
    for fork in range(101):
        assert fork - EVERY < history.seen(first[:fork] + names(1, 20), 0) <= fork
    for end in 89, 90, 100:  # The next turn continues at one of these.
        assert history.seen(first[:end] + names(1, 20), 0) == end


def test_only_the_oldest_computed_blocks_are_forgotten():
    history = ComputedBlocks()
    for prompt in range(count := 2 * NAMES_MAX + 10):
        history.add(names(prompt, 1), 0, prompt=1)
    known = [prompt for prompt in range(count) if history.seen(names(prompt, 1), 0)]
    assert NAMES_MAX <= len(known) <= 2 * NAMES_MAX
    assert known == list(range(count - len(known), count))
