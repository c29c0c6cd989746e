"""What vLLM's ``kv_connector_extra_config`` and ``ec_connector_extra_config`` may hold."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from msgspec import Meta as Limit
from msgspec.structs import replace

from p2pkv.adapters.events.watching import BLOCKS_MAX
from p2pkv.adapters.fingerprint.harmless import Patterns
from p2pkv.adapters.fingerprint.loaders import NamingOption
from p2pkv.adapters.options import ClusterOptions
from p2pkv.adapters.placement.placer import PlacementOption
from p2pkv.config import CacheConfig, Duration, Positive
from p2pkv.errors import ConfigError

Count = Annotated[int, Limit(ge=1, le=1 << 20)]


class VllmOptions(ClusterOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options that blocks and the outputs of encoders have in common."""

    model: str = ""
    """A name for the model in logs and metrics. Engines with different ones share nothing."""
    harmless_settings: Patterns = ()
    """Shell patterns of further settings that change no block, named as the log names them."""
    namespace: str = ""
    """Engines with different ones share nothing."""
    fingerprint: str = ""
    """If given: the engine does not start with another one. The log tells it."""
    ttl_s: Positive | None = None
    """After which blocks expire; None: never."""
    shutdown_timeout_s: Duration = 5.0
    """Saves that are under way when the engine ends get this much time."""

    def cache_config(self) -> CacheConfig:
        """Keeps no history of keys, since nothing in vLLM can call ``why_miss``."""
        return replace(super().cache_config(), history_keys_max=0)


class EncoderOptions(VllmOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of ``P2PKVEncoderConnector``."""

    wait_s: Positive = 0.5
    """A request waits at most this long for stored outputs, and a mere encoder for its saves."""
    fetched_bytes_max: Annotated[int, Limit(ge=0)] = 1 << 30
    """The scheduler holds about this much of the outputs that requests have yet to use."""


class Options(VllmOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Times in seconds, sizes in bytes."""

    naming: NamingOption = "content"
    """What stands for the model in keys: its weights and settings; or, as in p2pkv 0.3, a sample of
    its weights and its settings; or, as in 0.2, only its path and revision or the option ``model``.
    """
    placement: PlacementOption = None
    """Where blocks are saved: on the engine's "host", or spread by "hash". The default is "host",
    unless ``naming`` is that of an earlier release."""
    relay_wait_s: Duration = 0.1
    """Ranks of one host that load the same bytes wait this long for each other's parts of a remote
    hit. With 0, each fetches all of it."""
    blocks_per_group: Count = 64
    """Consecutive blocks that lie on one node."""
    shards_per_block: Annotated[int, Limit(ge=1, le=256)] = 8
    """A block is cut by KV head into at most so many values. Engines share blocks whatever their
    tensor parallelism, if that divides the number of values."""
    load_blocks_min: Count = 1
    """Shorter hits are computed instead of loaded."""
    save_generated: bool = True
    """Also blocks of generated tokens, not of prompts alone."""
    late_saves: bool = True
    """A store with tight memory evicts first what the engine has, and gets it back when the engine
    is about to evict it."""
    lookup_wait_s: Duration = 0.002
    """A step of the scheduler waits this long for all its lookups, and then goes on."""
    handover_timeout_s: Duration = 2.0
    """A consumer waits this long for the blocks that a producer said it was saving."""
    saving_share_max: Annotated[float, Limit(gt=0, le=0.9)] = 0.25
    """No save begins while unfinished saves alone hold this fraction of the engine's blocks."""
    staging_bytes: Annotated[int, Limit(ge=1)] = 512 << 20
    """Each worker's buffers on its GPU have this size, half of it for loads. Each of them has up to
    16 MiB of host memory too."""
    direct_piece_bytes_min: Annotated[int, Limit(ge=1)] = 4096
    """On a CPU, blocks go straight between the store and the engine's cache if their contiguous
    pieces have this many bytes on average. Otherwise they are staged."""
    gpu_piece_bytes_min: Annotated[int, Limit(ge=1)] = 256 << 10
    """This has no effect, since only whole values cross a GPU's bus."""
    gpu_registered_bytes_max: Annotated[int, Limit(ge=0)] | None = None
    """Each worker registers at most this much memory of its host's nodes with CUDA, which takes
    1/512 of it on the GPU. Values beyond it are staged. By default it is all of those nodes."""
    events_medium: Literal["CPU", "STORAGE", "by_host"] | None = None
    """The medium under which the store's blocks appear among vLLM's KV events, or None for none.
    With "by_host", it is CPU for those on the engine's host and STORAGE for the others."""
    events_blocks_max: Annotated[int, Limit(ge=1)] = BLOCKS_MAX
    """Routers credit at most this many of the store's blocks to this engine."""

    def check_events(self, config: Any) -> None:
        """Raises ConfigError if events are asked for, and ``kv_events_config`` publishes none."""
        if self.events_medium and not (config and config.enable_kv_cache_events):
            raise ConfigError(
                f"events_medium = {self.events_medium!r}, but vLLM publishes no events: start it "
                """with --kv-events-config '{"enable_kv_cache_events": true}'""",
                "events_medium",
            )


def read(extra: Mapping[str, Any]) -> Options:
    """Raises ConfigError, which names field, value and what is allowed."""
    return Options.read(extra)


__all__ = ["Options", "read"]
