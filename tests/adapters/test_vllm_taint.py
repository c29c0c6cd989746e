"""Blocks of unknown origin stay distrusted for as long as vLLM may hold them, and no longer."""

from types import SimpleNamespace

import pytest

from p2pkv.adapters.vllm.identity import taint
from p2pkv.adapters.vllm.identity.taint import TaintedBlocks


def request(text):
    """Each letter is a block, whose hash is the text up to it."""
    hashes = [text[: end + 1].encode() for end in range(len(text))]
    return SimpleNamespace(request_id=text, block_hashes=hashes)


def hand_over(blocks, text, first=0, source=""):
    blocks.forget_evicted(request(text))
    blocks.add(request(text), first, source)
    blocks.finished(text)


def sources(blocks, text):
    """Serves a request that reuses all but its last block."""
    blocks.forget_evicted(request(text))
    met = set(blocks.reuse(request(text), len(text) - 1))
    blocks.finished(text)
    return met


@pytest.fixture
def cached():
    return set()


@pytest.fixture
def blocks(cached):
    return TaintedBlocks(cached.__contains__)


def test_a_taint_applies_to_requests_that_reuse_the_block_until_it_is_evicted(blocks, cached):
    cached.update(request("abc").block_hashes)
    hand_over(blocks, "abc", 1, "one")
    hand_over(blocks, "abc", 2, "two")
    met = [sources(blocks, text) for text in ("ax", "abx", "abcx")]
    assert met == [set(), {"one"}, {"one", "two"}]
    cached.clear()
    assert not sources(blocks, "abcx")


def test_a_block_derived_from_a_tainted_prefix_stays_tainted_after_the_prefix_is_evicted(
    blocks, cached
):
    cached.update(request("abc").block_hashes)
    hand_over(blocks, "ab")
    assert sources(blocks, "abc")
    cached -= {b"a", b"ab"}
    assert not sources(blocks, "abx")
    assert sources(blocks, "abcx")


def test_a_block_that_is_still_loading_or_not_yet_full_is_tainted(blocks):
    blocks.add(loading := request("a"), 1, "")
    assert not sources(blocks, "abx")
    loading.block_hashes.append(b"ab")
    assert sources(blocks, "abx")
    assert not sources(blocks, "acx")


def test_taints_of_evicted_blocks_do_not_accumulate(blocks, cached):
    cached.update(request("system prompt").block_hashes)
    for number in range(1000):
        hand_over(blocks, f"system prompt{number:03}")
        assert len(blocks) <= 3 * len(cached)


def test_taints_persist_until_cleared_if_the_engines_cache_cannot_be_inspected(monkeypatch):
    monkeypatch.setattr(taint, "LASTING_MARKS_MAX", 1)
    warnings = []
    blocks = TaintedBlocks(on_full=lambda: warnings.append(len(blocks)))
    hand_over(blocks, "abc")
    assert sources(blocks, "abcx")
    assert not sources(blocks, "zx")
    for text in "def":
        hand_over(blocks, text)
    assert (sources(blocks, "fx"), len(blocks)) == ({""}, 2)
    assert warnings == [2]
    blocks.clear()
    assert not sources(blocks, "abcx")
