"""An engine with drafts, and with transfers that fail and take any number of steps. Needs vLLM."""

import sys

from lib.playback import timing
from lib.playback.scale import BLOCK_TOKENS
from lib.playback.worker import TOKEN

from combinations import engine, worker
from combinations.fleet import PATIENCE_S
from combinations.planted import BUGS
from combinations.second_rank import SecondRank
from p2pkv.adapters.exclusive.policy import Policy, State
from p2pkv.adapters.vllm.scheduler.exclusive import caching, swaps
from p2pkv.adapters.vllm.scheduler.saves.in_flight import InFlightSaves

FAILING_SHARE = 0.15
TRANSFER_STEPS = 0, 0, 0, 1, 1, 2, 5
CAUSES = {
    "serve_recalls": "a recall",
    "completes_hit": "a split hit",
    "keep_preempted": "a preemption",
    "save_rest": "a request's end",
    "_sweep": "a sweep",
    "start_swap": "a swap",
    "flush": "a flush",
    "save_output_states": "an output's state",
    "save_states": "a prompt's state",
    "save_blocks": "a step",
}
"""The functions that plan saves. The innermost one on the stack names a save's cause."""


class Worker(worker.Worker):
    """Leaves the blocks' bytes alone, since rejected drafts have no hashes to derive them from."""

    chance = second_rank = None

    def _compute_and_transfer(self, step, saved, loaded):
        self._tokens = {}
        work = self._work_of(step)
        if self.second_rank:
            timing.TRANSFER_STEPS_MIN = self.chance.choice(TRANSFER_STEPS)
            report = self.second_rank.run(step, work, self.oracles[1])
        timing.TRANSFER_STEPS_MIN = self.chance.choice(TRANSFER_STEPS)
        output = self._run_first_rank(step, work, saved, loaded)
        return self.second_rank.joined(output, report) if self.second_rank else output

    def _accepted_drafts(self, request, certain, drafts):
        """Also samples the tokens, from the request's true length. An asynchronous scheduler has
        only a bound of that."""
        if certain < request.true_length:
            return 0
        accepted = self.chance.randint(0, drafts)
        places = range(request.true_length, certain + accepted + 1)
        tokens = [worker.STOP_TOKEN if at + 1 >= request.end else TOKEN for at in places]
        self._tokens[request.request_id], request.true_length = tokens, places.stop
        return accepted

    def _write(self, request, new_tokens):
        request.hit_tokens = request.hit_tokens or 0
        return new_tokens // BLOCK_TOKENS

    def _write_checkpoints(self, step):
        """The oracle's runner does that."""

    def _next_tokens(self, request):
        return self._tokens.get(request.request_id, [])


class Engine(engine.Engine):
    worker_class = f"{__name__}.Worker"

    def __init__(self, model, settings, tenant, transfer):
        self._chance = settings.random("races/engine")
        second = SecondRank() if settings.ranks == 2 else None
        caching.MOVING_REQUESTS = swaps.SLICE_SHARE = 0  # Swaps would be rare in this traffic.
        super().__init__(model, settings, tenant, transfer)
        self._worker.chance, self._ranks = self._chance, [self._transfers]
        if second:
            second.attach(self._scheduler, self._time, settings.engine.link_gb_per_s)
            self._worker.second_rank = second
            self._ranks.append(second.transfers)
            self._add_oracle(second.transfers)
        for transfers in self._ranks:
            self._let_loads_fail(transfers.loader)
        if settings.drafts:
            self._add_drafts(settings.drafts)
        self._note_causes()
        self._mode, state = None, Policy.state.fget
        Policy.state = property(lambda policy: self._mode or state(policy))
        if settings.bug:
            BUGS[settings.bug].plant(self._scheduler)

    def _let_loads_fail(self, loader):
        load, chance = loader._load, self._chance

        def load_or_fail(queued):
            loaded = load(queued)
            return chance.randint(0, loaded) if chance.random() < FAILING_SHARE else loaded

        loader._load = load_or_fail

    def _add_drafts(self, drafts):
        scheduler, update = self._scheduler, self._scheduler.update_from_output
        scheduler.num_spec_tokens = scheduler.num_lookahead_tokens = drafts
        for group in scheduler.kv_cache_manager.coordinator.single_type_managers:
            group.num_speculative_blocks = drafts  # Only recurrent groups read it.
        scheduler.make_spec_decoding_stats = lambda *_, **__: None

        def update_and_draft(step, output):
            outputs = update(step, output)
            for request in scheduler.running:
                if not request.is_prefill_chunk:
                    request.spec_token_ids = [TOKEN] * drafts
            return outputs

        if self._core.batch_queue is None:  # An asynchronous scheduler adds drafts by itself.
            scheduler.update_from_output = update_and_draft

    def _note_causes(self):
        job = InFlightSaves.job

        def job_and_note(saves):
            number, frame = job(saves), sys._getframe()
            while frame and frame.f_code.co_name not in CAUSES:
                frame = frame.f_back
            for oracle in self._worker.oracles if frame else ():
                oracle.causes[number] = CAUSES[frame.f_code.co_name]
            return number

        InFlightSaves.job = job_and_note

    def run(self, arrivals, aborts, steps):
        failed = self._failed_loads
        progress = super().run(arrivals, aborts, steps)
        return progress._replace(
            has_failed_load=self._failed_loads > failed, is_wrong=bool(self._violations.counts)
        )

    @property
    def _failed_loads(self):
        return sum(oracle.counts["failed loads"] for oracle in self._worker.oracles)

    def use_virtual_time(self):
        super().use_virtual_time()
        self._recorder.is_on = False
        for transfers in self._ranks:
            transfers.settles = True

    def reset(self, clears_store):
        for transfers in self._ranks:
            transfers.release_all()
        return super().reset(clears_store)

    def force(self, is_exclusive):
        self._mode = State.EXCLUSIVE if is_exclusive else State.NO_MISSES

    def flush(self):
        """Writes back as before a sleep or a stop, although steps may be in flight."""
        self._transfers.scheduler._flush(PATIENCE_S)
