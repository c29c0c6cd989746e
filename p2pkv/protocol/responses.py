"""A node's response to a request, either immediate or deferred. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

Response = tuple[int, Any, Sequence[Any]]
"""Holds the kind, body and payload of a response."""


class Deferred:
    """A response that waits for other nodes or the disk. ``response`` is None until it is there."""

    __slots__ = ("_then", "response")

    def __init__(self) -> None:
        self.response: Response | None = None
        self._then: list[Callable[[Response], object]] = []

    def then(self, act: Callable[[Response], object]) -> None:
        """Call ``act`` with the response, now or as soon as it is there."""
        if self.response is not None:
            act(self.response)
        else:
            self._then.append(act)

    def complete(self, response: Response) -> None:
        """Sets the response, and calls everyone who waits for it."""
        self.response = response
        waiting, self._then = self._then, []
        for act in waiting:
            act(response)

    def follow(self, response: Response | Deferred) -> None:
        """Completes with this response, now or as soon as it is there."""
        if isinstance(response, Deferred):
            response.then(self.complete)
        else:
            self.complete(response)


def mapped(
    answer: Response | Deferred, change: Callable[[Response], Response | Deferred]
) -> Response | Deferred:
    """Applies ``change`` to a response. The result is deferred if the response is."""
    if not isinstance(answer, Deferred):
        return change(answer)
    later = Deferred()
    answer.then(lambda response: later.follow(change(response)))
    return later
