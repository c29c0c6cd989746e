"""Keys, and files of them."""

from pathlib import Path

from p2pkv.transport.cluster_key import Key, render

OLD, NEW, OTHER = (Key(bytes([n]) * 32) for n in (0xA1, 0xB2, 0xC3))


def key_file(path: Path, *keys: Key | None) -> str:
    fresh = path.with_suffix(".new")
    fresh.touch(0o600)
    fresh.write_text(render(keys))
    return str(fresh.replace(path))
