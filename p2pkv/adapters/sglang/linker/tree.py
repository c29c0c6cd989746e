"""The linker's calls to SGLang's radix cache. They have the same effect on all ranks.

Amounts of memory are lists with a number for each layer group: tokens, or recurrent states.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, NamedTuple

from p2pkv.adapters.blocks.layer_groups import LayerGroups, LayerKind
from p2pkv.adapters.sglang.linker.memory import KV, STATE, WINDOW
from p2pkv.adapters.sglang.wrapping import follow

Path = Sequence[Any]
"""SGLang's TreePathNodeInfo of each node from the root on."""
Lock = tuple[int, Any]
NEVER = 1 << 30


class Slots(NamedTuple):
    """Where consecutive pages of a layer group are in its pool."""

    group: int
    pages: range
    indices: Any
    """A tensor on the GPU, with equally many slots for each page."""


def components_of(cache: Any) -> dict[str, Any]:
    """Returns the tree's component for each pool."""
    kinds = {kind.name: kind for kind in cache.tree_components}
    windows = {str(cache.components[slot].pool_name): slot for slot in cache.window_slots()}
    return {KV: kinds["FULL"], STATE: kinds.get("MAMBA"), **windows}


class Tree:
    def __init__(self, cache: Any, pools: Sequence[str], layers: LayerGroups) -> None:
        self.cache, self._core, self._layers = cache, cache.tree_core, layers
        self.page = layers.block_tokens
        self._pools = pools
        self._components = [components_of(cache)[pool] for pool in pools]
        self._keys = import_module("sglang.srt.mem_cache.radix_cache").RadixKey
        self._hashes = import_module("sglang.srt.mem_cache.utils").get_storage_hash_str
        self._demand = import_module("sglang.srt.mem_cache.base_prefix_cache").EvictParams
        interface = import_module("sglang.srt.mem_cache.unified_cache.unified_tree_core_interface")
        self._no_eviction = interface.EvictDeviceLeafResult
        self.sizes = self.unlocked()
        self.version = 0
        """It grows whenever a request's match may have changed."""
        follow(cache, "insert", self._changed)
        follow(cache, "reset", self._changed)
        follow(self._core, "evict_device_end", self._changed)

    def _changed(self, _: Sequence[Any] = ()) -> None:
        self.version += 1

    # -- requests

    def match(self, request: Any) -> None:
        """Sets a waiting request's ``prefix_len`` and ``last_node``."""
        request.init_next_round_input(self.cache, cow_mamba=False)

    def hashes_of(self, request: Any) -> list[bytes]:
        """Returns the hashes of the pages that a matched request may take from a cache."""
        tokens = request.full_untruncated_fill_ids
        limit = request._compute_max_prefix_len(len(tokens))
        key = self._keys.from_req(request, tokens, is_bigram=self._core.is_eagle, limit=limit)
        if not len(key := key.page_aligned(self.page)):
            return []
        return list(map(bytes.fromhex, self._hashes(key, None, page_size=self.page)))

    # -- paths

    def path_to(self, node: Any) -> Path:
        """Returns no nodes for one that SGLang has evicted, or that stands for a session."""
        try:
            return list(self._core.collect_path_info([node])[0]) if isinstance(node, int) else []
        except KeyError:
            return []

    def hashes_on(self, path: Path) -> list[bytes]:
        pages: list[str] = []
        for node in path:
            pages += self._core.get_hash_values(node.node_id)
        return list(map(bytes.fromhex, pages))

    @staticmethod
    def branch(path: Path) -> Path:
        """Returns the end of a path that no other path shares."""
        forks = [at for at, node in enumerate(path[:-1]) if node.num_children > 1]
        return path[forks[-1] + 1 :] if forks else path

    def size_of(self, nodes: Path) -> list[int]:
        sizes = [sum(node.path_end - node.path_start for node in nodes)]
        for component in self._components[1:]:
            values = (self._core.get_component_device_value(n.node_id, component) for n in nodes)
            sizes.append(sum(len(value) for value in values if value is not None))
        return sizes

    def lock(self, node: int) -> Lock:
        """Keeps the pages up to a node from eviction, and its last window and its state."""
        return node, self.cache.inc_lock_ref(node).to_dec_params()

    def unlock(self, locks: Sequence[Lock]) -> None:
        for node, receipt in locks:
            self.cache.dec_lock_ref(node, receipt)

    def full_slots(self, path: Path, pages: range) -> Slots:
        indices = self.cache.path_device_indices(path[-1].node_id)
        return Slots(0, pages, indices[pages.start * self.page : pages.stop * self.page])

    def checkpoint_slots(self, path: Path) -> list[Slots]:
        """Returns the window and the state at the end of a path, which a lock on its last node
        protects. Returns none if a part is evicted, since the rest is of no use."""
        slots, end = [], path[-1].path_end // self.page
        for group, component in zip(self._layers.groups[1:], self._components[1:], strict=True):
            start = group.skipped(end * self.page) // self.page
            for node in reversed(path):
                value = self._core.get_component_device_value(node.node_id, component)
                if value is None:
                    return []
                if group.kind is LayerKind.RECURRENT:
                    slots.append(Slots(group.number, range(end - 1, end), value))
                    break
                # One more page serves a prompt whose chat template has changed its last tokens.
                first, stop = node.path_start // self.page, node.path_end // self.page
                pages = range(max(first, start - 1), stop)
                if len(value) < len(pages) * self.page:
                    return []
                slots.append(Slots(group.number, pages, value[-len(pages) * self.page :]))
                if first <= start:
                    break
        return slots

    # -- memory

    def free(self) -> list[int]:
        return [self.cache._pool_available(component) for component in self._components]

    def evictable(self) -> list[int]:
        return [self._core.component_evictable_size(component) for component in self._components]

    def unlocked(self) -> list[int]:
        return [a + b for a, b in zip(self.free(), self.evictable(), strict=True)]

    def lacks(self, demand: Any) -> bool:
        """Returns True if an allocation of SGLang's KVDemand would fail."""
        window = max(demand.window_tokens.values(), default=0)
        wanted = {KV: demand.full_tokens, WINDOW: window, STATE: demand.state_slots}
        return any(wanted[pool] > free for pool, free in zip(self._pools, self.free(), strict=True))

    def evict(self, amounts: Sequence[int]) -> None:
        by_pool, windows = dict(zip(self._pools, amounts, strict=True)), {}
        if by_pool.get(WINDOW):
            slot = self._components[self._pools.index(WINDOW)]
            windows[self.cache.window_sub_pool_of_slot(slot)] = by_pool[WINDOW]
        states = by_pool.get(STATE, 0)
        self.cache.evict(
            self._demand(num_tokens=by_pool[KV], window_num_tokens=windows, mamba_num=states)
        )

    def evict_branch(self, node: int) -> None:
        """Evicts the nodes up to this one that no other path or request uses."""
        for each in reversed(self.branch(self.path_to(node))):
            if not (path := self.path_to(each.node_id)):
                continue  # SGLang drops a parent that has lost its window or state.
            before = self.evictable()[0]
            lock = self.lock(each.node_id)
            was_unlocked = self.evictable()[0] < before
            self.unlock([lock])
            if path[-1].num_children or not was_unlocked:
                return
            self.cache._evict_device_leaf(each.node_id, dict.fromkeys(self.cache.components, 0))
            self._changed()

    def watch_evictions(
        self, handle: Callable[[int, Callable[[], None]], Sequence[int] | None]
    ) -> None:
        """Has ``handle`` decide about each leaf that SGLang would evict. It either calls the given
        function, which evicts the leaf, or returns amounts that the eviction counts as freed."""
        evict = self._core.evict_device_leaf

        def evict_unless_spared(node: int, *arguments: Any, **keywords: Any) -> Any:
            results: list[Any] = []
            amounts = handle(node, lambda: results.append(evict(node, *arguments, **keywords)))
            if amounts is None:
                return results[0]
            result = self._no_eviction()
            result.tracker.update(zip(self._components, amounts, strict=True))
            return result

        self._core.evict_device_leaf = evict_unless_spared

    def stop_write_through(self) -> None:
        """SGLang would offer every node to the linker, at each insertion."""
        self.cache.write_through_threshold = NEVER
