"""Creates a fleet's requests from a trace. Does no I/O."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from lib.playback.scale import NEXT_HOST, Moves
from lib.traces import TRACE_BLOCK_TOKENS, read_rows


class Turn(NamedTuple):
    at_s: float
    session: int
    blocks: list[int]
    """The numbers of the prompt's whole blocks."""
    output_tokens: int
    host: int = 0

    @property
    def output_blocks(self) -> int:
        return (self.output_tokens - 1) // TRACE_BLOCK_TOKENS


class Report(NamedTuple):
    """What an engine reports after some steps."""

    now_s: float
    has_work: bool
    answers: dict[int, int]
    """The blocks that were computed for each turn that it has answered."""
    has_posted: bool
    """True if it has sent a message to another engine."""


def read_turns(path: Path) -> Iterator[Turn]:
    """Yields the requests that fill a block, with times from the trace's start.

    A request continues a session if it repeats over half of that session's last prompt.
    """
    rows = sorted(read_rows(path), key=lambda row: row.timestamp)
    numbers: dict[int, int] = {}
    last_prompts: dict[int, tuple[int, int]] = {}
    for number, row in enumerate(rows):
        whole = row.hash_ids[: max(0, row.input_length) // TRACE_BLOCK_TOKENS]
        blocks = [numbers.setdefault(name, len(numbers)) for name in whole]
        depth = next((i for i, b in enumerate(blocks) if b not in last_prompts), len(blocks))
        session, length = last_prompts[blocks[depth - 1]] if depth else (number, 0)
        if depth < 2 or 2 * depth <= length:
            session = number
        last_prompts.update(dict.fromkeys(blocks, (session, len(blocks))))
        if blocks:
            at_s = (row.timestamp - rows[0].timestamp) / 1000
            yield Turn(at_s, session, blocks, max(1, row.output_length))


def for_fleet(trace: Sequence[Turn], hosts: int, moves: Moves) -> list[Turn]:
    """Returns a copy of the trace for each host, with blocks of its own and shifted in time.

    New sessions go to the hosts in turn, and then change hosts as ``moves`` says.
    """
    span, turns = trace[-1].at_s + 1, []
    for copy in range(hosts):
        base, shift = copy << 32, span * copy / hosts
        turns += [
            Turn((at_s + shift) % span, base + session, [base + block for block in blocks], output)
            for at_s, session, blocks, output, _ in trace
        ]
    turns.sort(key=lambda turn: turn.at_s)
    homes: dict[int, int] = {}
    chance, routed = random.Random(1), []
    for turn in turns:
        home = homes.get(turn.session, len(homes) % hosts)
        if moves == NEXT_HOST:
            home = (home + 1) % hosts
        elif chance.random() < moves:
            home = chance.randrange(hosts)
        homes[turn.session] = home
        routed.append(turn._replace(host=home))
    return routed
