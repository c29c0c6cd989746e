"""Checks the hit of each admission in a phase without events. Does no I/O.

A hit must reach the longest prefix whose blocks are each in the GPU or in a node. A shorter one
needs a cause. Each cause takes away the blocks to which the records show that it applies, until the
rest allows no longer hit.
"""

import math
from collections import Counter, defaultdict

from combinations import directory
from combinations.reasons import Reasons
from combinations.records import Account, Admission, Answer, Elsewhere, Entry, Save, whole_blocks
from p2pkv.adapters.keys import OVERFLOW_HOME_MIN, home_of
from p2pkv.adapters.placement.remote_search import SHORT_TOKENS


class Admissions:
    """Judges the ``records`` of one tenant's engines, which are pairs of an engine and a record.

    ``ideal`` has the hit of each turn in the arm of that name, if memory is ample.
    """

    def __init__(self, settings, records, ideal):
        self._settings, self._layout, self._ideal = settings, settings.layout, dict(ideal)
        self.failures, self.causes, self.checked = [], Counter(), 0
        self._saves, self._entries = defaultdict(list), []
        self._answers = defaultdict(list)
        self._computing = defaultdict(dict)
        """By engine and request, the blocks beyond its hit, and the time of its answer."""
        self._own_saves = defaultdict(set)
        """By engine and request. A request's last save is planned a step after its answer."""
        for engine, save in (each for each in records if isinstance(each[1], Save)):
            self._own_saves[engine, save.request] |= save.blocks
        self._reasons = Reasons(settings, self.failures)
        self._elsewhere = {r.at: r.gpu for _, r in records if isinstance(r, Elsewhere)}
        for engine, record in sorted(records, key=lambda item: item[1].at):
            match record:
                case Save():
                    for block in record.blocks:
                        self._saves[block].append((engine, record))
                case Entry():
                    self._entries.append(record)
                case Answer():
                    self._answers[engine].append(record)
                    self._computing[engine][record.name][1] = record.at
                    self._check_shared(engine, record)
                    self._reasons.answered(engine, record)
                case Account():
                    self._reasons.check(engine, record)
                case Admission():
                    new = self._layout.names(record.text, 0)[
                        record.hit // self._layout.block_tokens :
                    ]
                    self._computing[engine].setdefault(record.name, [set(), math.inf])[0].update(
                        new
                    )
                    is_saving = any(self._is_new(engine, record, (0, name)) for name in new[:1])
                    self._reasons.admitted(record, is_saving)
                    self._check(engine, record)

    def _check_shared(self, engine, answer):
        """A prefix in constant use is never evicted, so no write-back would ever save it."""
        names = self._layout.names(answer.prompt, 0)[: answer.shared]
        own = self._own_saves[engine, answer.name]
        if lacking := {
            at for at, n in enumerate(names) if not (self._saves[0, n] or (0, n) in own)
        }:
            self.failures.append(
                f"turn {answer.name} has shared blocks {directory.spans(lacking)} with a running "
                "request, and they were never saved"
            )

    def _check(self, engine, admission):
        self.checked += 1
        caches, hit, others = admission.caches, admission.hit, self._elsewhere.get(admission.at)
        servable = self._servable(admission, caches.gpu, caches.stored) if caches else hit
        if admission.expected > hit:
            self._note(self._cause_of_failed_load(engine, admission), admission, "its load failed")
        elif admission.expected:
            return  # Its retry has made up for the failed load.
        elif servable > hit:
            self._note(self._cause(engine, admission), admission, f"the caches have {servable}")
        elif (
            others and (both := self._servable(admission, caches.gpu | others, caches.stored)) > hit
        ):
            cause = self._cause_elsewhere(engine, admission, others)
            self._note(cause, admission, f"both engines and the nodes have {both}")
        if caches and admission.computed > hit:
            self._check_resumed(admission)
        if (ideal := self._ideal.pop(admission.name, 0)) > max(servable, hit):
            cause = self._cause_below_ideal(engine, admission, ideal)
            self._note(cause, admission, f"the ideal cache has {ideal}")

    def _check_resumed(self, admission):
        """A preempted request's prompt must be saved, unless the GPU still has it."""
        blocks = [(0, name) for name in self._layout.names(admission.text[: admission.computed], 0)]
        if all(self._saves[block] or block in admission.caches.gpu for block in blocks):
            return
        saves = (save for block in blocks for _, save in self._saves[block])
        has_begun = any(save.is_write_back and save.at > admission.arrived_at for save in saves)
        # A hybrid model needs all of its blocks, so it gets them even if that preempts another.
        is_cause = has_begun and not self._layout.groups[1:]
        cause = "running requests could spare only a part of a preempted one's blocks"
        self._note(is_cause and cause, admission, "its preemption has dropped unsaved blocks")

    def _note(self, cause, admission, wanted):
        if cause:
            self.causes[cause] += 1
            self._reasons.caused(admission, cause)
            return
        text, layout, caches = admission.text, self._layout, admission.caches
        line = f"turn {admission.name} has hit {admission.hit} of {len(text)} tokens, but {wanted}"
        if caches:
            names = (enumerate(layout.names(text, group)) for group in range(len(layout.groups)))
            gpu = [{at for at, n in own if (g, n) in caches.gpu} for g, own in enumerate(names)]
            line += f"; GPU: {list(map(directory.spans, gpu))}; recalls: {admission.recalls}; "
            line += f"lookup {admission.at - admission.looked_up_at:.2f} s before, "
            line += f"by {admission.engine}: {admission.lookup}; "
            line += directory.described(caches.stored, text, layout, caches.entries)
        self.failures.append(line)

    def _servable(self, admission, gpu, stored):
        blocks = gpu | whole_blocks(stored, self._settings.shards)
        return self._layout.servable(admission.text, blocks)

    def _own(self, admission):
        """Returns the blocks of the hit in vLLM's prefix cache."""
        names = self._layout.hashes(admission.text[: admission.own])
        return {(group, name) for group in range(len(self._layout.groups)) for name in names}

    def _old(self, engine, admission):
        """Returns the stored blocks that the lookup could have found."""
        stored = admission.caches.stored
        return {b for b in stored if not self._is_new(engine, admission, (b.group, b.name))}

    def _cause_of_failed_load(self, engine, admission):
        """Only the loss of a block since the lookup may fail a load."""
        left = self._servable(admission, self._own(admission), self._old(engine, admission))
        return "evicted between lookup and load" if left < admission.expected else None

    def _cause(self, engine, admission):
        for cause, gpu, stored in self._narrowed(engine, admission):
            if self._servable(admission, gpu, stored) <= admission.hit:
                return cause
        return "vLLM's offloading has answered first" if admission.is_offloaded else None

    def _narrowed(self, engine, admission):
        """Yields each cause, and the blocks of GPU and nodes that are left after it."""
        settings, layout, text = self._settings, self._layout, admission.text
        gpu, in_use, _, local, entries = admission.caches
        stored, own = self._old(engine, admission), self._own(admission)
        yield "saved after the lookup began", gpu, stored
        # vLLM takes one prefix from its own cache, and loads all the rest.
        gpu = {block for block in gpu if block in own or block[0] == 0}
        yield "only the GPU has the checkpoint", gpu, stored
        gpu -= in_use - own
        yield "a running request has blocks that vLLM cannot use", gpu, stored
        if (
            layout.groups[1:]
            and self._servable(admission, gpu, stored) <= admission.hit + SHORT_TOKENS
        ):
            gpu &= own
            yield "no checkpoint is searched for a few blocks in the GPU", gpu, stored
        if not admission.has_searched and layout.longest_hit(text) - admission.hit <= SHORT_TOKENS:
            # Only the directory leads to the blocks that another host has put on this one.
            guessed = {block for block in local if home_of(block.key) < OVERFLOW_HOME_MIN}
            stored = stored & guessed if settings.disk == "none" else set()
            yield "a short tail is not in local memory", gpu, stored
        # A lookup spares the node of a shared prefix, and so may skip the entries of that prefix.
        sent = directory.sent_for(self._entries, text, layout)
        ever = directory.findable(stored, text, settings, admission.hit, sent)
        # They were read after the admission's own step, which may have replaced evicted ones.
        entries = set(entries).intersection(sent)
        later = [
            e for e in entries if not directory.entries_of([e[0]], text[: admission.own], layout)
        ]
        left = directory.findable(stored, text, settings, admission.hit, later)
        lost = ever - left
        yield "the entries of a checkpoint were evicted", gpu, stored - {b for b in lost if b.group}
        yield "their entries were evicted, or are within the GPU's hit", gpu, stored - lost

    def _cause_elsewhere(self, engine, admission, others):
        """Returns why the request has not recalled the blocks that the other engine has."""
        layout, text, caches = self._layout, admission.text, admission.caches
        full = {block for block in others if block[0] == 0}
        if self._servable(admission, caches.gpu | full, caches.stored) <= admission.hit:
            return "only the other engine has a checkpoint"
        # Blocks get their directory entries when their request ends.
        if self._settings.roles == "prefill_decode" and engine == 1:
            return "a prefill engine saves at once, and serves no recalls"
        answers = (a for a in self._answers[1 - engine] if a.at < admission.looked_up_at)
        texts = (a.prompt + a.answer[:-1] * a.is_output_wanted for a in answers)
        full &= {(0, name) for text in texts for name in layout.names(text, 0)}
        for names, answered_at in self._computing[1 - engine].values():
            full -= {(0, name) for name in names} if answered_at > admission.arrived_at else set()
        if self._servable(admission, caches.gpu | full, caches.stored) <= admission.hit:
            return "the other engine has not finished the request, or saves no answer"
        here = whole_blocks(caches.stored, self._settings.shards)
        here |= {(0, name) for name in layout.names(text[: admission.own], 0)}
        gap = next(at for at, name in enumerate(layout.names(text, 0)) if (0, name) not in here)
        if any(
            save.at > admission.arrived_at for _, save in self._saves[0, layout.names(text, 0)[gap]]
        ):
            return "evicted between recall and load"
        tail = layout.longest_hit(text) - gap * layout.block_tokens
        if not admission.has_searched and tail <= SHORT_TOKENS:
            return "a short tail is not in local memory"
        if directory.newest_writer(caches.entries, text, self._settings, gap) in (
            0,
            admission.engine,
        ):
            return "the directory does not name the other engine, which has an older copy"
        return None

    def _is_new(self, engine, admission, block):
        """Returns True if a save of the block has ended since the lookup began. An engine must
        repeat its lookup after its own write-backs, so those count only until they are reported."""
        return any(
            save.reported_at > (admission.at if is_known else admission.looked_up_at)
            for writer, save in self._saves[block]
            for is_known in [writer == engine and save.is_write_back and not admission.expected]
        )

    def _cause_below_ideal(self, engine, admission, ideal):
        layout, prefix = self._layout, admission.text[:ideal]
        earlier = [
            a for a in self._answers[engine] if (a.prompt + a.answer[:-1]).startswith(prefix)
        ]
        if not earlier:
            return "the ideal cache has it from a request that has not finished here"
        earlier = [a for a in earlier if a.is_output_wanted or len(a.prompt) >= ideal]
        if not earlier:
            return "an answer was not saved, since the previous ones had gone unused"
        # A request whose own hit was longer has never had the state at that position.
        last = layout.names(prefix, 0)[-1]
        prompts = {len(a.prompt) for a in earlier if last in self._computing[engine][a.name][0]}
        if self._settings.layers == "recurrent" and prompts == {ideal}:
            return "a state at a prompt's very end is not saved, which is uncertain with drafts"
        if self._settings.layers == "recurrent" and all(a.has_lacked_room for a in earlier):
            return "a state was dropped, since saves had pinned their share of the GPU"
        ends = (text for a in earlier for text in (a.prompt, a.prompt + a.answer))
        if layout.groups[1:] and ideal not in map(layout.longest_hit, ends):
            return "no earlier prompt or answer ends there, so it has no checkpoint"
        return None
