"""Checks what the connector reports of each request against the records. Does no I/O."""

from collections import defaultdict

from p2pkv.adapters.blocks.computed_blocks import EVERY

NEW = {"never_seen", "unknown"}
GONE = {"evicted", "unknown"}
UNSAVED_ANSWER = "an answer was not saved, since the previous ones had gone unused"
REASONS = {
    "evicted between lookup and load": {"load_failed"},
    "evicted between recall and load": GONE,
    "only the GPU has the checkpoint": {"no_checkpoint", *GONE},
    "only the other engine has a checkpoint": {"no_checkpoint", *GONE},
    "no checkpoint is searched for a few blocks in the GPU": {"no_checkpoint", "unknown"},
    "a running request has blocks that vLLM cannot use": {"no_checkpoint", *GONE},
    "a short tail is not in local memory": {"not_searched", "unknown"},
    "the entries of a checkpoint were evicted": {"no_checkpoint", *GONE},
    "their entries were evicted, or are within the GPU's hit": GONE,
    "the directory does not name the other engine, which has an older copy": GONE,
    UNSAVED_ANSWER: {"not_saved"},
    "a state at a prompt's very end is not saved, which is uncertain with drafts": {
        "no_checkpoint"
    },
    "a state was dropped, since saves had pinned their share of the GPU": {"no_checkpoint"},
    "no earlier prompt or answer ends there, so it has no checkpoint": {"no_checkpoint"},
}
"""The reasons that fit each cause of ``admissions.py``. The other causes are races with a request
or a save in flight, which the connector may or may not have noticed."""


class Reasons:
    def __init__(self, settings, failures):
        self._layout, self._failures = settings.layout, failures
        self._may_overlook = settings.disk != "none" or len(settings.hosts) > 1 or settings.kill
        """True if a skipped search can miss a checkpoint on a disk, or another engine's."""
        self._admissions, self._causes = defaultdict(list), {}
        self._computed, self._races = defaultdict(set), {}

    def admitted(self, admission, is_saving):
        """``is_saving`` says that the block after its hit was still being saved at its lookup."""
        self._races[admission.name] = {"not_saved"} if is_saving else set()
        self._admissions[admission.name].append(admission)
        self._causes.pop(admission.name, None)  # A decode engine admits the same turn again.

    def caused(self, admission, cause):
        self._causes.setdefault(admission.name, cause)

    def answered(self, engine, answer):
        self._computed[engine].update(self._layout.names(answer.prompt + answer.answer[:-1], 0))

    def check(self, engine, account):
        admissions = self._admissions[account.name]
        last, cached = admissions[-1], sum(account.cached.values())
        reason, cause = next(iter(account.computed)), self._causes.get(account.name)
        names = self._layout.names(last.text[:-1], 0)
        total = cached + sum(account.computed.values())
        known = self._layout.block_tokens * sum(name in self._computed[engine] for name in names)
        fitting = REASONS.get(cause, {reason}) | self._races[account.name]
        if cause == UNSAVED_ANSWER and self._lacks_only_a_checkpoint(last):
            fitting |= {"no_checkpoint"}
        if "no_checkpoint" in fitting and last.has_skipped_search and self._may_overlook:
            fitting |= {"not_searched"}
        wrong = {
            "has other sums": (cached, total) != (last.hit, len(last.text)),
            "has another own hit": account.cached["own"] != min(account.own, cached),
            f"has missed since {cause}": reason not in fitting,
            f"has had {known} tokens computed here": reason == "never_seen"
            and known > cached + (EVERY + 1) * self._layout.block_tokens,
            "has no failed load": reason == "load_failed" and not last.expected,
        }
        for how in filter(wrong.get, wrong):
            self._failures.append(f"turn {account.name} {how}, but the connector says {account}")

    def _lacks_only_a_checkpoint(self, admission):
        """Returns True if a hybrid model's GPU has the full-attention block after the hit."""
        layout, caches = self._layout, admission.caches
        following = layout.names(admission.text, 0)[admission.hit // layout.block_tokens]
        return bool(layout.groups[1:] and caches) and (0, following) in caches.gpu
