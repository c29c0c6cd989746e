"""Sums and describes the shares of prompt tokens: own, loaded and computed. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

import msgspec

from p2pkv.protocol.prompt_tokens import (
    BY_REASON,
    BY_SOURCE,
    CURES,
    LOADED,
    MEANINGS,
    MissReason,
    TokenSource,
)


class PromptTokens(msgspec.Struct, frozen=True):
    own: int
    loaded: int
    computed: int
    loaded_from: dict[TokenSource, int]
    computed_because: dict[MissReason, int]
    """The largest comes first. Like ``loaded_from``, it has no zeros."""

    @classmethod
    def of(cls, reports: Iterable[Mapping[str, int]]) -> PromptTokens:
        """Sums the counters of usage reports."""
        counts = Counter[str]()
        for report in reports:
            counts.update(report)
        loaded = {source: n for source in LOADED if (n := counts[BY_SOURCE[source]])}
        reasons = +Counter({reason: counts[name] for reason, name in BY_REASON.items()})
        own, computed = counts[BY_SOURCE[TokenSource.OWN]], counts[BY_SOURCE[TokenSource.COMPUTED]]
        return cls(own, sum(loaded.values()), computed, loaded, dict(reasons.most_common()))

    @property
    def total(self) -> int:
        return self.own + self.loaded + self.computed

    def share(self, tokens: int) -> str:
        return f"{tokens / self.total:.1%}" if self.total else "-"

    @property
    def shares(self) -> list[str]:
        return [self.share(tokens) for tokens in (self.own, self.loaded, self.computed)]

    def __str__(self) -> str:
        own, loaded, computed = self.shares
        parts = (f"{LOADED[source]} {self.share(n)}" for source, n in self.loaded_from.items())
        split = f" ({', '.join(parts)})" if self.loaded else ""
        return f"{own} from the engine's own cache, {loaded} loaded{split}, {computed} computed"

    def reasons_in_words(self) -> str:
        """Returns the reasons with their shares of all prompt tokens."""
        reasons = self.computed_because.items()
        return ", ".join(f"{reason} {self.share(tokens)}" for reason, tokens in reasons)

    def advice(self) -> str:
        """Names the cure for the largest reason that has one."""
        if not self.total:
            return ""
        for reason, tokens in self.computed_because.items():
            if reason in CURES:
                return (
                    f"The largest avoidable miss is `{reason}`, with {self.share(tokens)} of the "
                    f"prompt tokens. {MEANINGS[reason]} {CURES[reason]}"
                )
        return "The engines have computed only tokens that no cache could have had."
