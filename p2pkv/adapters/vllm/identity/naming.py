"""Implements the ``naming`` option, which selects the scheme for block keys and values.

With ``content``, keys derive from what the engine has loaded. ``sampled`` is compatible with p2pkv
0.3, which hashed only a sample of large weights and treated fewer settings as irrelevant to the KV
cache. ``legacy`` is compatible with 0.2.0, which identified models and LoRAs only by name and did
not split a rank's blocks by KV head. ``fingerprints.py`` explains how the model is identified, by
name or by content.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from p2pkv.adapters import logs
from p2pkv.adapters.fingerprint import harmless
from p2pkv.adapters.fingerprint.announcing import SETTINGS, WEIGHTS
from p2pkv.adapters.fingerprint.settings import digest_of
from p2pkv.adapters.fingerprint.weights import unique
from p2pkv.adapters.keys import Fingerprint
from p2pkv.adapters.vllm.identity.harmless import ALSO_HARMLESS
from p2pkv.adapters.vllm.metadata import LOG
from p2pkv.adapters.vllm.options import Options
from p2pkv.errors import ConfigError

log = logs.logger(LOG)


class BlockNaming:
    """The naming scheme that an engine's options select."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._by_content = options.naming != "legacy"

    @classmethod
    def of_version_0_3(cls, naming: BlockNaming) -> BlockNaming:
        """Returns the naming that the same engine had under p2pkv 0.3."""
        return cls(replace(naming._options, naming="sampled", harmless_settings=()))

    @property
    def samples(self) -> bool:
        """Returns True if only samples of large weights are read."""
        return self._options.naming != "content"

    @property
    def cuts_by_head(self) -> bool:
        """Returns True if a block is stored as one value for each shard of KV heads, where the
        model allows that."""
        return self._by_content

    @property
    def digests_loras(self) -> bool:
        """Returns True if a LoRA's blocks are named by its files, and not by vLLM's hashes."""
        return self._by_content

    @property
    def digests_media(self) -> bool:
        """Returns True if blocks after a medium are named by its tensors, and not by vLLM's id."""
        return self._options.naming == "content"

    def counted_settings(self, settings: Mapping[str, str]) -> Mapping[str, str]:
        """Returns those of an engine's settings that are part of its fingerprint."""
        if not self._by_content:
            return {}
        known = () if self.samples else ALSO_HARMLESS
        return harmless.without(settings, (*known, *self._options.harmless_settings))

    def fingerprint(
        self,
        by_name: Fingerprint,
        architecture: str,
        weights: str,
        settings: Mapping[str, str],
        shape: Fingerprint | None = None,
    ) -> Fingerprint:
        """Returns the engine's fingerprint. Raises ConfigError if the options demand another."""
        made = self.unchecked_fingerprint(by_name, architecture, weights, settings, shape)
        if not self.accepts(by_name):
            self.check(made)
        return made

    def unchecked_fingerprint(
        self,
        by_name: Fingerprint,
        architecture: str,
        weights: str,
        settings: Mapping[str, str],
        shape: Fingerprint | None = None,
    ) -> Fingerprint:
        """Builds the fingerprint without comparing it with the ``fingerprint`` option.

        The digests of weights and settings are added to ``shape``, which defaults to ``by_name``.
        """
        if not self._by_content:
            return by_name
        shape, counted = shape or by_name, digest_of(self.counted_settings(settings))
        extra = (*shape.extra, (WEIGHTS, weights), (SETTINGS, counted))
        return replace(shape, model=(self._options.model or architecture)[:512], extra=extra)

    def accepts(self, fingerprint: Fingerprint) -> bool:
        """Returns True if the ``fingerprint`` option is unset or matches this fingerprint.

        Callers also try the engine's fingerprints of earlier releases, so that an upgrade stops no
        engine.
        """
        return self._options.fingerprint in ("", fingerprint.digest())

    def check(self, made: Fingerprint) -> None:
        """Raises ConfigError if the options require another fingerprint."""
        if not self.accepts(made):
            wanted = self._options.fingerprint
            raise ConfigError(f"fingerprint = {wanted!r}: this engine has {made.digest()}: {made}")

    def fingerprint_without_engine(self, by_name: Fingerprint) -> Fingerprint:
        """Returns the fingerprint of a tier created outside an engine.

        The weights cannot be inspected then, so only the ``model`` option can identify them.
        """
        if self._by_content and not self._options.model:
            log.warning(
                "cannot identify the weights without vLLM's EngineCore: set `model` to share blocks"
            )
        return self.fingerprint(by_name, by_name.model, self._options.model or unique(), {})
