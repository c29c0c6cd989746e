"""vLLM's EngineCore, as far as the adapters need it beyond the interface of a connector.

That interface does not show the model, does not tell of updated weights or adapters, and calls
``reset_cache`` for a sleep just as for a user's wish to clear the cache. The core knows all this.
It makes the scheduler, and with it the connector or the tier, so it is found among their callers.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import wraps
from types import FrameType
from typing import Any, TypeVar

T = TypeVar("T")


class EngineCoreAccess:
    """All calls come from the thread that runs the scheduler."""

    def __init__(self, core: Any) -> None:
        self._core = core
        self.config = core.vllm_config

    @classmethod
    def of_caller(cls) -> EngineCoreAccess | None:
        """Returns the core that is constructing the caller, or None if there is none."""
        frame: FrameType | None = sys._getframe()
        while frame is not None:
            caller = frame.f_locals.get("self")
            if any(base.__name__ == "EngineCore" for base in type(caller).__mro__):
                return cls(caller)
            frame = frame.f_back
        return None

    def ask_workers(self, function: Callable[..., T], *arguments: Any) -> list[T]:
        """Returns ``function(worker, *arguments)`` of each worker, which runs it between steps."""
        return list(self._core.model_executor.collective_rpc(function, args=arguments))

    @property
    def paused(self) -> bool:
        """Returns True while the weights may be half updated, or their memory given away."""
        return bool(self._core.is_sleeping())

    @property
    def idle(self) -> bool:
        return not self._core.scheduler.get_num_unfinished_requests()

    def hash_blocks(self, request: Any) -> list[bytes]:
        """Returns the hashes of a request's full blocks beyond those that it has."""
        return list(self._core.request_block_hasher(request))

    def around(self, name: str, hook: Callable[[Callable[[], Any], dict[str, Any]], Any]) -> None:
        """Replaces a method of the core by ``hook(call, arguments)``.

        ``call()`` runs the method as it was called, and ``arguments`` has its arguments by name.
        """
        method = getattr(self._core, name)
        signature = inspect.signature(method)

        @wraps(method)  # vLLM converts the arguments of a remote call by their annotations
        def hooked(*positional: Any, **keywords: Any) -> Any:
            arguments = signature.bind(*positional, **keywords).arguments
            return hook(lambda: method(*positional, **keywords), arguments)

        setattr(self._core, name, hooked)
