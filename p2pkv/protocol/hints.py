"""Translates requests for nodes of version 0.1, which refuse hints. It goes in version 0.3. Pure.

No other message is translated: those of 0.1 are still today's. With this module go the other
allowances for such nodes:

- the checks for ``wire.HINTS``, with ``takes_hints`` in ``_native/client``;
- a refused CANCEL counting as done, in ``operations/abandoned_writes.py``;
- ``starts`` in answers, which only they give: ``placed`` in ``protocol/payloads.py``;
- the guess in ``_taken``, in ``transport/shared_memory.py``;
- PING in place of INSPECT, in ``monitoring/polling.py``;
- the check of versions in ``commands/replicas.py``.

Nodes of 0.3 still announce ``wire.HINTS``, as clients of 0.2 look for it.
"""

from __future__ import annotations

from msgspec.structs import astuple, replace

from p2pkv.protocol import wire


def is_hinted(body: wire.Body) -> bool:
    return type(getattr(body, "options", body)) in (wire.TimedGet, wire.Lookup, wire.HintedOptions)


def without_hints(kind: wire.Kind, body: wire.Body) -> wire.Body:
    """Hints are the last fields."""
    options = getattr(body, "options", None)
    if options is not None:
        known = astuple(options)[: len(wire.PutOptions.__struct_fields__)]
        return replace(body, options=wire.PutOptions(*known))
    plain = wire.BODIES[kind]
    return plain(*astuple(body)[: len(plain.__struct_fields__)])
