"""Records what the check of admissions needs, in an engine's process. Needs vLLM."""

import time
from weakref import WeakKeyDictionary

from combinations.directory import entries_of, spans
from combinations.fleet import PATIENCE_S
from combinations.records import Account, Admission, Answer, Caches, Entry, Save, StoredBlock
from combinations.worker import plan_of
from p2pkv.adapters.blocks.sequence_keys import SHARDS_MAX
from p2pkv.adapters.placement.entry_writer import EntryWriter


def record_entries():
    """Returns a list that collects each directory entry that p2pkv sends."""
    entries, put, drop = [], EntryWriter._put, EntryWriter._drop

    def record_put(writer, values, stale):
        entries.extend(Entry(time.monotonic(), *item) for item in values.items())
        return put(writer, values, stale)

    def record_drop(writer, waiting, why):
        keys = (key for each in waiting for key in each.keys.values())
        entries.extend(Entry(time.monotonic(), key, None) for key in keys)
        drop(writer, waiting, why)

    EntryWriter._put, EntryWriter._drop = record_put, record_drop
    return entries


def _described(found, declined):
    groups = found.blocks._locations.values()
    return (
        f"hit {found.tokens}, declined {declined}, local {found.is_local}, "
        f"promised {found.question.promised}, own {found.question.own_tokens}, "
        f"blocks {[spans(group.found) for group in groups]}, "
        f"entries {[spans(group.read) for group in groups]}, "
        f"errors {set(map(repr, found.blocks.errors().values()))}"
    )


class Recorder:
    """Records only while ``is_on``. All jobs must then be settled whenever vLLM schedules."""

    def __init__(self, scheduler, connector, settings):
        self._scheduler, self._manager = scheduler, scheduler.kv_cache_manager
        self._layout, self._has_peers = settings.layout, len(settings.hosts) > 1
        self._ours, self._cache = connector._scheduler, connector._cache
        self.is_on, self.records = False, []
        self._saves, self._loads, self._shared, self._admitted = {}, {}, {}, []
        self._unwanted_outputs, self.missed = set(), []
        self._lacked_room = set()
        self._lookup_times = WeakKeyDictionary()
        allocate, begin = self._manager.allocate_slots, self._ours._context.lookups.begin

        def begin_and_record(record, *arguments, **keywords):
            now = time.monotonic()
            begin(record, *arguments, **keywords)
            self._lookup_times[record.in_flight] = now

        def allocate_and_record(request, *arguments, **keywords):
            is_admission = self.is_on and request.status.name != "RUNNING"
            admission = is_admission and self._admission(request, **keywords)
            if (blocks := allocate(request, *arguments, **keywords)) is not None and admission:
                self._admitted.append((request, admission))
            return blocks

        def count_and_record(name, cached, computed, *arguments):
            if self.is_on:
                own = self._own_hits[name]
                self._accounts.append(Account(0, name, dict(cached), dict(computed), own))
            count(name, cached, computed, *arguments)

        counter = self._ours._context.accounts._counter
        self._accounts, self._own_hits, count = [], {}, counter.count
        counter.count = count_and_record
        self._manager.allocate_slots = allocate_and_record
        self._ours._context.lookups.begin = begin_and_record

    def _admission(self, request, num_new_computed_tokens=0, num_external_computed_tokens=0, **_):
        """Describes an admission before its allocation evicts anything. After a load that has
        succeeded, there is none."""
        name, turn = request.request_id, request.turn
        own = request.num_computed_tokens + num_new_computed_tokens
        hit = own + num_external_computed_tokens
        if not request.num_computed_tokens:  # vLLM also starts over after a load has failed.
            self._own_hits[name] = own
        preemptions, expected, looked_up_at = self._loads.get(name, (-1, 0, 0))
        expected *= preemptions == request.num_preemptions
        if expected and hit >= expected and not num_external_computed_tokens:
            return None
        text = (turn.prompt + turn.answer)[: request.num_tokens]
        known = request.known_tokens if request.num_preemptions else turn.known_tokens
        may_miss = hit < self._layout.longest_hit(text[: known + 1])
        found = (tracked := self._ours._tracked[name].hit).found
        if not expected:
            looked_up_at = self._lookup_times[found] if found else time.monotonic()
        caches = self.in_gpu(text) if may_miss or expected else None
        admission = Admission(
            time.monotonic(), name, text, own, hit, looked_up_at, caches, expected
        )
        return admission._replace(
            computed=len(turn.prompt) * (len(text) > len(turn.prompt)),
            arrived_at=request.arrived_at,
            recalls=repr(tracked.recalls),
            has_searched=bool(found and not found.is_local),
            has_skipped_search=bool(found and found.is_local),
            lookup=_described(found, tracked.declined) if caches and found else "none",
        )

    def in_gpu(self, text):
        gpu, in_use, pool = set(), set(), self._manager.block_pool
        full = self._manager.coordinator.single_type_managers[
            self._ours._context.layers.groups[0].number
        ]
        held = {block.block_id for table in full.req_to_blocks.values() for block in table}
        for group, of_vllm in enumerate(self._ours._context.layers.groups):
            for name in self._layout.names(text, group):
                if cached := pool.get_cached_block(name, [of_vllm.number]):
                    gpu.add((group, name))
                    if cached[0].block_id in held:
                        in_use.add((group, name))
        return Caches(gpu, in_use, set(), set(), [])

    def _with_nodes(self, admission):
        """Listing keys leaves the order of eviction as it is. Reading entries does not, so that is
        done only if the miss may need a cause."""
        client, layout, text = self._cache.client, self._layout, admission.text
        names = {name.hex().encode() for name in layout.hashes(text)}
        keys = [key for key, _ in client.scan_keys("kv", timeout=PATIENCE_S)]
        blocks = [k for k in keys if k.startswith(b"kv:") and k[-64:] in names]
        stored = list(map(StoredBlock.of, blocks))
        local = {
            b for b, is_own in zip(stored, self._cache.host.has(blocks), strict=True) if is_own
        }
        entries = []
        servable = layout.servable(text, admission.caches.gpu | {b[2:] for b in stored})
        if servable > admission.hit or self._has_peers:
            own = entries_of(keys, text, layout)
            entries = list(zip(own, client.batch_get(own, timeout=PATIENCE_S), strict=True))
        caches = admission.caches._replace(stored=set(stored), local=local, entries=entries)
        return admission._replace(caches=caches)

    def before_step(self):
        for job in self._saves.keys() - self._ours._context.held_blocks.jobs:
            self._saves.pop(job).reported_at = time.monotonic()

    def after_step(self, step):
        """The workers have yet to see the step, so the nodes are as they were at its admissions."""
        if not self.is_on:
            return
        plan, admitted, self._admitted = plan_of(step.kv_connector_metadata), self._admitted, []
        for request, admission in admitted:
            name, is_loaded = admission.name, admission.hit > admission.own
            is_ours = any(load.request == name for load in plan.loads)
            self._loads[name] = (
                request.num_preemptions,
                admission.hit * is_loaded,
                admission.looked_up_at,
            )
            engine = self._ours.caching._toucher.engine
            admission = admission._replace(is_offloaded=is_loaded and not is_ours, engine=engine)
            if admission.caches:
                self.missed.append((admission.at, admission.text))
            self.records.append(self._with_nodes(admission) if admission.caches else admission)
            if not self._ours._tracked[name].saves.saves_output:
                self._unwanted_outputs.add(name)
        self.records += [each._replace(at=time.monotonic()) for each in self._accounts]
        self._accounts.clear()
        for save in *plan.saves, *(load.swap.write_back for load in plan.loads if load.swap):
            blocks = {(r.first_shard // SHARDS_MAX, name) for r in save.runs for name in r.hashes}
            self._saves[save.job] = Save(time.monotonic(), blocks, save.is_write_back, save.request)
            self.records.append(self._saves[save.job])
        running = [self._scheduler.requests[name] for name in step.num_scheduled_tokens]
        if 4 * sum(len(save.blocks) for save in self._saves.values()) >= self._layout.blocks:
            self._lacked_room.update(step.num_scheduled_tokens)
        for request in (each for each in running if each.hit_tokens is None):
            own = set(self._computed(request))
            others = (self._computed(each) for each in running if each is not request)
            shared = (len(own.intersection(other)) for other in others)
            self._shared[request.request_id] = max(shared, default=0)

    def _computed(self, request):
        """Returns the ids of the full-attention blocks that a request has of its prompt."""
        tokens = min(request.num_computed_tokens, request.num_prompt_tokens)
        table = self._manager.get_block_ids(request.request_id)[
            self._ours._context.layers.groups[0].number
        ]
        return table[: tokens // self._layout.block_tokens]

    def answered(self, request):
        if self.is_on:
            name, turn = request.request_id, request.turn
            shared, is_wanted = self._shared.pop(name), name not in self._unwanted_outputs
            self.records.append(
                Answer(
                    time.monotonic(),
                    name,
                    turn.prompt,
                    turn.answer,
                    shared,
                    is_wanted,
                    name in self._lacked_room,
                )
            )

    def take(self):
        self.before_step()
        records, self.records = self.records, []
        return records
