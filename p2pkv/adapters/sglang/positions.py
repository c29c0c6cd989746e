"""Corrects the prefix that SGLang passes when it saves only recurrent states or sliding windows.

In ``buffer_only`` mode, SGLang saves these in a separate call, without pages of the main KV pool.
The call's prefix (``prefix_keys``) should end just before the first saved page, but may instead end
just before the radix tree node that is being saved. When pages are placed by host, a page's key
depends on its position in the sequence. A page saved with a wrong prefix would therefore never be
found.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

from p2pkv.adapters import logs
from p2pkv.adapters.failure_log import FailureLog
from p2pkv.adapters.sglang.wrapping import precede

log = logs.logger("p2pkv.adapters.sglang")


def prefix_in(sequence: list[str], spans: Sequence[Sequence[str]]) -> list[str] | None:
    """Returns the part of ``sequence`` before the ``spans``, or None unless all of them are slices
    of ``sequence`` with the same start."""
    if not (spans and all(spans)) or spans[0][0] not in sequence:
        return None
    start = sequence.index(spans[0][0])
    are_slices = all(sequence[start : start + len(span)] == list(span) for span in spans)
    return sequence[:start] if are_slices else None


def correct_save_prefixes(cache: Any) -> None:
    """Patches SGLang so that saves without KV pool pages get a verified prefix, or else none.

    Pages without a prefix are placed by hash.
    """
    if (pipeline := getattr(cache, "buffer_pipeline", None)) is None:
        return
    write, failure_log = cache.cache_controller.write_storage, FailureLog(log)
    signature = inspect.signature(write)
    signature.bind_partial(hash_value=None, prefix_keys=None, extra_pools=None)  # Fail at startup.
    sequence: list[str] = []  # All pages up to the end of the node that is being saved.

    def note_node(arguments: Sequence[Any]) -> None:
        try:
            node = pipeline.ongoing_write_through[arguments[0]].intent.snapshot
            sequence[:] = () if node.prefix_keys is None else (*node.prefix_keys, *node.hash_values)
        except Exception as error:
            failure_log.report(
                "store",
                "position",
                f"states and windows are placed by hash, so their loads may be remote: {error!r}",
            )

    def write_with_prefix(*arguments: Any, **keywords: Any) -> Any:
        call = signature.bind(*arguments, **keywords)
        if not call.arguments.get("hash_value"):
            spans = [getattr(pool, "keys", ()) for pool in call.arguments.get("extra_pools") or ()]
            call.arguments["prefix_keys"] = prefix_in(sequence, spans)
        return write(*call.args, **call.kwargs)

    cache.cache_controller.write_storage = write_with_prefix
    if hasattr(pipeline, "finish_backup_ack"):
        precede(pipeline, "finish_backup_ack", note_node)
