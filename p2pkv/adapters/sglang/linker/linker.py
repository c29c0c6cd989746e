"""The class that SGLang loads as its linker, and the patches through which it follows SGLang."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.blocks.plans import LOG
from p2pkv.adapters.blocks.sequence_keys import SequenceKeys
from p2pkv.adapters.blocks.tally import Tally
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.sglang import internals
from p2pkv.adapters.sglang.counters import SGLangCounters
from p2pkv.adapters.sglang.engine import Engine, EngineState
from p2pkv.adapters.sglang.identity import PAGE_TOKENS_MIN, SMALL_PAGES
from p2pkv.adapters.sglang.linker import memory, patches
from p2pkv.adapters.sglang.linker.copies import Copies
from p2pkv.adapters.sglang.linker.holding import RecallServer
from p2pkv.adapters.sglang.linker.leader import Leader, placer_of
from p2pkv.adapters.sglang.linker.naming import fingerprint_of
from p2pkv.adapters.sglang.linker.options import LinkerOptions
from p2pkv.adapters.sglang.linker.ranks import Ranks
from p2pkv.adapters.sglang.linker.steps import LinkerParts, Steps
from p2pkv.adapters.sglang.linker.tree import Tree
from p2pkv.engine_fit import versions as engine_versions
from p2pkv.errors import ConfigError

with engine_versions.importing("sglang", "P2PKVLinker"):
    from sglang.srt.mem_cache.hicache_storage import PoolName
    from sglang.srt.mem_cache.unified_cache.unified_cache_linker import (
        LayerWiseLoadCounter,
        UnifiedCacheLinker,
    )

log = logs.logger(LOG)


class P2PKVLinker(UnifiedCacheLinker):  # type: ignore[misc]
    """The linker of one rank, which SGLang calls on its scheduler's thread.

    Raises ``ConfigError`` for invalid options, and for a cache that it cannot copy. An unreachable
    cluster is only logged.
    """

    load_mode = "prefetch"
    supported_load_modes = ("prefetch",)

    def __init__(
        self,
        server_args: Any,
        params: Any,
        *,
        components: set[Any],
        extra_config: Mapping[str, Any],
        forward_stream: Any = None,
    ) -> None:
        self.forward_stream = forward_stream
        self._options = options = LinkerOptions.read(extra_config)
        self._scheduler = scheduler = internals.scheduler_on_stack()
        if (engine := Engine.of_caller(options)) is None:
            raise ConfigError("P2PKVLinker works only inside an SGLang server")
        self._engine, self._ranks, self._page = engine, Ranks(params), params.page_size
        ranks, config = self._ranks, scheduler.model_config.hf_text_config
        self._memory = memory.memory_of(
            params,
            components,
            engine.parallelism,
            ranks.own,
            ranks.count,
            # The last layers of such a pool are never written.
            checks_all_layers=bool(getattr(config, "num_kv_shared_layers", 0)),
        )
        self.pools = {PoolName(pool): None for pool in self._memory.pools}
        self.layer_done_counter = LayerWiseLoadCounter(0)
        self._tally, self._cache = Tally(), options.open(log)
        self._cache.savings.listener = self._tally.add
        self._cache.usage.model = options.model or engine.served_name
        self._counters = SGLangCounters(ranks.own, 0, params.enable_metrics)
        self._fingerprint: Fingerprint | None = None
        self._leader: Leader | None = None
        self._copies: Copies | None = None
        self.steps: Steps | None = None
        """None until SGLang has attached the linker, and after it has closed it."""
        engine.serve_third_party()
        patches.install(scheduler, self._start, lambda: self.steps, self._cache.pace, self._count)

    def _start(self) -> None:
        """Completes the setup, which needs SGLang's radix cache. This is a collective operation."""
        scheduler, ranks, own = self._scheduler, self._ranks, self._memory
        cache = scheduler.tree_cache
        layers = memory.layers_of(own.pools, self._page, memory.window_of(cache))
        tree = Tree(cache, own.pools, layers)
        tree.stop_write_through()
        facts = ranks.exchange((socket.gethostname(), own.held_shards, own.saved_page_bytes))
        hosts, held, page_bytes = zip(*filter(None, facts), strict=True)
        self._shards = [
            {s for of_rank in of_group for s in of_rank} for of_group in zip(*held, strict=True)
        ]
        self._layers = layers
        self._copies = Copies(
            self._cache,
            own,
            self._options,
            self._tally,
            page_tokens=self._page,
            forward_stream=self.forward_stream,
            rank=ranks.own,
            hosts=hosts,
        )
        if ranks.own == 0:
            self._leader = self._new_leader(tree.sizes[0], sum(page_bytes))
        parts = scheduler, self._engine, self._cache, ranks, tree, layers, self._copies
        self.steps = Steps(LinkerParts(*parts, self._tally, self._leader, self._rename))

    def _new_leader(self, pool_tokens: int, page_bytes: int) -> Leader:
        cache, options, tally, scheduler = self._cache, self._options, self._tally, self._scheduler
        cache.usage.list_engine(engine_versions.described("sglang"), options.host)
        placer = placer_of(cache, options, tally)
        placer.toucher.cache_bytes = pool_tokens // self._page * page_bytes
        holder = RecallServer(
            cache,
            placer.toucher.engine,
            tally,
            lambda: bool(scheduler.pause_state.paused),
            patches.waker_of(scheduler),
        )
        if placer.by_host:
            holder.mailbox.start()
        if self._page < PAGE_TOKENS_MIN:
            log.warning(SMALL_PAGES, self._page)
        for pool, group in zip(self._memory.pools, self._memory.groups, strict=False):
            if group.check is None:
                log.info("pool %s: its format cannot be checked for NaNs and infinities", pool)
        return Leader(cache, placer, holder, options, tally, self._layers, pool_tokens)

    def _rename(self, states: Sequence[EngineState]) -> Fingerprint | None:
        contents = [state.content for state in states if state.content and state.is_known]
        if len(contents) < len(states):
            return None
        dtype = str(self._scheduler.tp_worker.model_runner.kv_cache_dtype).removeprefix("torch.")
        new = fingerprint_of(contents, self._options, dtype, self._page, self._memory.layout)
        before, self._fingerprint = self._fingerprint, new
        if new != before and self._leader:
            run = self._options.run_pages(self._page)
            self._leader.rename(SequenceKeys(new, self._layers, self._shards, run))
            log.info("keys begin with %s", self._leader.keys.prefix)
            if before:
                self._cache.announce_update(new)
            else:
                settings = self._engine.settings
                self._cache.announce(new, settings=settings, wait=False, blocks_per_group=run)
        return new

    def _count(self) -> None:
        if not self._tally.is_empty:
            self._counters.add_tally(self._tally.take())

    def figures(self) -> dict[str, int]:
        """Returns the metrics of this rank."""
        self._count()
        of_hints = self._leader.retention.figures() if self._leader else {}
        return self._cache.figures() | self._counters.figures() | of_hints

    # -- SGLang's interface

    def lookup(self, rid: str, transfers: list[Any]) -> list[int]:
        """Returns the hit that the leader has found earlier, since a lookup must not block."""
        return [self.steps.offered_pages()] if self.steps else []

    def prefetch(self, transfers: list[Any]) -> Future[bool] | None:
        if self.steps is None:
            return None
        number = self._memory.pools.index
        slots = [(number(str(t.name)), len(t.keys), t.device_indices) for t in transfers]
        return self.steps.load_into(slots)

    def reset(self) -> None:
        if self.steps:
            self.steps.forget()

    def close(self) -> None:
        steps, self.steps = self.steps, None
        if steps:
            steps.forget()
        if self._leader:
            self._leader.close()
        if self._copies:
            self._copies.close()
        self._cache.close()

    # Loads within a forward pass and SGLang's write-through are not used.

    def load(self, rid: str, transfers: list[Any]) -> bool:
        return False

    def start_layer_wise_loading(self) -> int:
        return -1

    def finish_layer_wise_loading(self, counter_index: int) -> bool:
        return True

    def cancel_queued_load(self, rid: str) -> bool:
        return False

    def offload(self, transfers: list[Any], session_id: str | None = None) -> bool:
        return False

    def num_completed_offloads(self) -> int:
        return 0

    def pop_completed_offload(self) -> bool:
        return False
