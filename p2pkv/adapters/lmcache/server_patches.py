"""Patches the LMCache server in which the L2 adapter runs.

An engine's plugin adds its fingerprint only if the server says that it uses p2pkv. The server then
has to keep all other chunks out of its own memory too, since it looks there before it asks p2pkv.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from functools import wraps
from typing import Any

from p2pkv.adapters.wrapped_connectors import CAPABILITY


def advertise() -> None:
    """Adds p2pkv to the capabilities that the server reports to engines.

    Call it before the server creates its modules, which it does after its storage.
    """
    from lmcache.v1.multiprocess.modules.management import ManagementModule

    own = ManagementModule.get_experimental
    if hasattr(own, "p2pkv_wrapped"):
        return

    @wraps(own)
    def get_experimental(module: Any) -> list[str]:
        return [*own(module), CAPABILITY]

    vars(get_experimental)["p2pkv_wrapped"] = True
    ManagementModule.get_experimental = get_experimental


def restrict_writes(accepted: Callable[[list[Any]], list[Any]]) -> None:
    """Makes the storage manager that is creating the adapter store only ``accepted(keys)``.

    Its callers skip a key that gets no memory, as they do for a chunk that is already there.
    """
    from lmcache.v1.distributed.storage_manager import StorageManager

    callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe()))
    manager = next((each for each in callers if isinstance(each, StorageManager)), None)
    if manager is None:  # Another program uses the adapter.
        return
    reserve = manager.reserve_write

    def reserve_write(keys: list[Any], *arguments: Any, **keywords: Any) -> Any:
        return reserve(accepted(keys), *arguments, **keywords)

    manager.reserve_write = reserve_write
