"""Asks nodes to write a saved prompt to disk, when their disks cannot keep up with all blocks.

A hit ends at the first missing block, so a node with a disk write backlog admits only whole prompts
to its disk. The engine therefore sends an admission request, an *offer*, that lists a prompt's
blocks. The node accepts or declines it by the policy in ``store/disk_admission.py``. Blocks that
are placed by hash need no offer, since the node admits them individually.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from p2pkv import clock
from p2pkv.adapters import logs
from p2pkv.adapters.cache import Cache
from p2pkv.adapters.cache.job_pool import Job
from p2pkv.client_access import PromptOffer
from p2pkv.errors import P2PKVError

log = logs.logger(__name__)

BACKUPS_LAG_NS = clock.seconds(2)
"""The delay before an admitted prompt is also offered to its backups' disks. A backup commits the
last blocks only when the primary's next message arrives. There is no timer: the delayed offer is
sent along with the first new offer after the delay.
"""

Describe = Callable[[], PromptOffer | None]


class DiskAdmissionSender:
    """Sends disk admission requests (offers) to nodes with a disk write backlog. Thread-safe.

    Offers are needed only with ``by_host``, since blocks placed by hash do not wait for admission.
    """

    def __init__(self, cache: Cache, *, by_host: bool) -> None:
        self._cache = cache
        self._by_host = by_host
        self._for_backups: deque[tuple[int, PromptOffer]] = deque()

    @property
    def are_wanted(self) -> bool:
        return self._by_host and bool(self._cache.survey.behind)

    def submit(self, describe: Describe, declined: Callable[[], None] = lambda: None) -> None:
        """Builds and sends a prompt's offer in the background. It is dropped if the queue is
        full."""
        self._cache.offer_pool.submit(Job(partial(self._run, describe, declined), lambda _: None))

    def _run(self, describe: Describe, declined: Callable[[], None]) -> None:
        try:
            while self._for_backups and self._for_backups[0][0] <= clock.monotonic():
                self._send(self._for_backups.popleft()[1])
            prompt, table = describe(), self._cache.client.router.table
            may_wait = (
                table and table.backups and len(self._for_backups) < self._cache.config.jobs_max
            )
            if prompt and not self._send(prompt):
                declined()
            elif prompt and may_wait:
                due = clock.monotonic() + BACKUPS_LAG_NS
                self._for_backups.append((due, prompt._replace(to_backups=True)))
        except P2PKVError as e:  # Saves hit the same error, and log a warning.
            log.debug("a disk admission request failed: %s", e)

    def _send(self, prompt: PromptOffer) -> bool:
        cache = self._cache
        nodes = cache.survey.behind - cache.calls.health.failing
        return cache.client.offer_prompt(prompt, nodes, timeout=cache.config.transfer_timeout_s)
