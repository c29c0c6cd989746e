"""Checks whether a server's process exists, even if it is too busy to respond."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from urllib.parse import urlsplit

TIMEOUT_S = 1.0


async def is_any_listening(urls: Iterable[str]) -> bool:
    """Returns True if a TCP connection to one of the ``scheme://host:port`` addresses succeeds.

    The kernel completes the handshake for a paused process, but not for one that has exited.
    """
    return any(await asyncio.gather(*map(_is_listening, urls)))


async def _is_listening(url: str) -> bool:
    try:
        address = urlsplit(url)
        async with asyncio.timeout(TIMEOUT_S):
            _, writer = await asyncio.open_connection(address.hostname, address.port)
    except (OSError, ValueError):
        return False
    writer.close()
    return True
