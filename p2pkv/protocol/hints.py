"""What requests may say beyond what older nodes know, and how they are put to those. Pure."""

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
