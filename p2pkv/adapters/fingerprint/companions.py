"""Hashes the files that an engine reads besides its weights and its model's classes.

A file that cannot be identified gets a random digest. Leaving it out would let engines share blocks
although their copies of it differ.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from p2pkv.adapters import logs
from p2pkv.adapters.fingerprint import checkpoints
from p2pkv.adapters.fingerprint.checkpoints import UnknownWeights
from p2pkv.adapters.fingerprint.weights import unique

log = logs.logger(__name__)

PATTERNS = ("*processor_config.json", "*quant*.json")
"""Engines read these files too, but their content does not appear in the configuration."""


def of_model(
    find_folder: Callable[[], Path], *, code: bool, since_ns: int | None
) -> dict[str, str]:
    """Returns the digests, by file name, of the files in a model's folder that affect its KV cache.

    ``find_folder`` may raise UnknownWeights. Set ``code`` if the engine runs the folder's Python
    files. The engine may have read another version of a file that changed after ``since_ns``.
    """
    patterns = (*PATTERNS, "*.py") if code else PATTERNS
    try:
        if (folder := find_folder()).is_file():  # A GGUF file has the whole model.
            return {}
        # ``glob`` would take an unreadable folder for an empty one.
        files = [file for file in folder.iterdir() if any(map(file.match, patterns))]
        digests = {file.name: checkpoints.file_digest(file) for file in files}
        if since_ns is not None:
            checkpoints.check_unchanged(files, since_ns)
    except (OSError, UnknownWeights) as error:
        return {"unidentified": unidentified("the model's files", error)}
    return digests


def unidentified(what: str, why: Exception) -> str:
    """Logs that something cannot be identified, and returns a digest that matches no engine's."""
    log.warning(
        "cannot identify %s, so this engine shares no blocks with others until it restarts: %s",
        what,
        why,
    )
    return unique()
