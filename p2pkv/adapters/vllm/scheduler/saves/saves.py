"""Follows a request from its admission to the end of its saves."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from p2pkv.adapters.blocks import hinted
from p2pkv.adapters.blocks.plans import Transfer
from p2pkv.adapters.vllm.scheduler.saves.disk_admission import RequestDiskAdmission
from p2pkv.adapters.vllm.scheduler.saves.in_flight import InFlightSaves
from p2pkv.adapters.vllm.scheduler.saves.origins import Origins
from p2pkv.adapters.vllm.scheduler.saves.outputs import OutputHistory
from p2pkv.adapters.vllm.scheduler.saves.planning import SavePlanner
from p2pkv.adapters.vllm.scheduler.saves.record import SaveRecord
from p2pkv.adapters.vllm.scheduler.saves.stored import InStore, StoredBlocks
from p2pkv.adapters.vllm.scheduler.tracking import RequestAdmission, SchedulerContext, State, Tables
from p2pkv.adapters.vllm.unwritten_blocks import UnwrittenBlocks


class BlockSaves:
    """``engine`` identifies the engine in recency updates. Without it, saves have none."""

    def __init__(
        self,
        context: SchedulerContext,
        origins: Origins,
        engine: int | None,
        unwritten: UnwrittenBlocks | None,
    ) -> None:
        self._context, self._layers, self._unwritten = context, context.layers, unwritten
        self.origins, self._outputs, self.stored = origins, OutputHistory(), StoredBlocks(context)
        self.in_flight: InFlightSaves[InStore] = InFlightSaves(context.held_blocks)
        self.planner = SavePlanner(context, origins, self.in_flight, engine)
        self.disk_admission = RequestDiskAdmission(context, self.planner.window_ends)

    def admitted(self, record: SaveRecord, admission: RequestAdmission) -> None:
        if found := admission.found:
            stop = found.stored_prefix // self._layers.block_tokens
            self.stored.add(InStore(record, found.blocks, 0, stop))
        saves_output = record.saves_output
        if admission.is_new:
            returns = self._outputs.will_return(record.request.block_hashes)
            saves_output = self._context.options.save_generated and returns
            self.disk_admission.admitted(record, found)
        self.origins.admitted(record, admission)
        self.planner.admitted(record, admission, saves_output=saves_output)

    def begin_step(
        self, scheduled: Collection[str], preempted: Collection[str], *, lacks_blocks: bool
    ) -> None:
        self.origins.check_admitted(scheduled)
        for name in preempted:
            self._context.held_blocks.keep_window(name, {})
        # A prefill engine exists to save blocks, so a block shortage does not throttle its saves.
        self.planner.begin_step(lacks_blocks=lacks_blocks and not self._context.hands_over)

    def end_step(
        self, running: Sequence[SaveRecord], record_of: Callable[[str], SaveRecord | None]
    ) -> tuple[list[Transfer], list[int]]:
        """Returns the saves that the workers are to start, and the jobs that they are to cancel."""
        saves, cancelled = self.in_flight.of_step()
        if self._unwritten:
            saves = self._unwritten.timed(saves, (record.request for record in running))
        for save in saves:
            if record := record_of(save.request):
                self.disk_admission.add(record)
        return saves, cancelled

    def ended(
        self, saves: Mapping[int, int], failed: Collection[int], is_behind: bool
    ) -> list[str]:
        """Handles the workers' reports. Returns the requests of which a save has failed."""
        gaps = self.in_flight.failed(failed)
        for note in gaps:
            if note.record.progress.lookups.blocks is note.blocks:
                self.planner.save_failed(note.record)
                self._note_unsaved(note.record, note.start, note.stop)
        for note in self.in_flight.ended(saves, is_behind=is_behind):
            self.stored.add(note)
        self.disk_admission.send_due()
        return [note.record.request.request_id for note in gaps]

    def finishing(self, record: SaveRecord, tables: Tables, states: Sequence[State]) -> None:
        """Saves a request's remaining blocks, and the checkpoint at its output's end."""
        self.planner.save_rest(record, tables)
        if self._context.writes and not record.has_gap:
            self.planner.save_output_states(record, states, tables)

    def keys_to_retain(self, record: SaveRecord) -> list[bytes]:
        request, layers = record.request, self._layers
        saved = request.num_computed_tokens if record.saves_output else 0
        ends = hinted.ends_of_turn(layers, request.num_prompt_tokens, saved, record.last_state)
        blocks, chain = self._context.blocks_of(record.progress), self._context.names.of(request)
        return blocks.entry_keys(chain) + hinted.keys_of_hits(blocks, layers, chain, ends)

    def finished(self, record: SaveRecord) -> None:
        request, progress, size = record.request, record.progress, self._layers.hash_tokens
        if self._context.writes and progress.is_allocated:
            self.disk_admission.add(record, has_ended=True)
            self.planner.finished(record)
        if progress.is_allocated:
            prompt, reused = request.num_prompt_tokens // size, progress.reused_tokens // size
            self._outputs.ended(request.block_hashes, prompt, reused)
            self._note_computed(record, prompt, reused)

    def _note_computed(self, record: SaveRecord, prompt: int, reused: int) -> None:
        """Records a finished request's blocks, by which later misses are explained."""
        history, layers = self._context.accounts.history, self._layers
        each = layers.block_tokens // layers.hash_tokens
        computed = min(
            record.progress.computed, record.request.num_computed_tokens // layers.block_tokens
        )
        names = self._context.names.of(record.request)[: computed * each]
        history.add(names, min(reused, len(names)), prompt)
        if not record.has_gap:
            history.unsaved.remove(names[reused : record.saved * each])
        self._note_unsaved(record, record.saved, min(computed, record.saved + 1))

    def _note_unsaved(self, record: SaveRecord, start: int, stop: int) -> None:
        each, context = self._layers.block_tokens // self._layers.hash_tokens, self._context
        context.accounts.history.unsaved.add(
            record.request.block_hashes[start * each : stop * each]
        )

    def handed_over_blocks(self, record: SaveRecord) -> int:
        """Returns how many of a finished request's blocks a decode engine can load."""
        if not self._layers.recurrent:
            return record.saved
        last = record.last_state // self._layers.block_tokens
        return last if last <= record.saved else 0

    def forget(self) -> None:
        self.in_flight.forget()
        self.stored.forget()
