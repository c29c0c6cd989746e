"""Detects uWSGI's master process, in which a client must not leave a thread running.

The master forks its workers without holding the GIL. If another thread holds or awaits the GIL at
that moment, the new worker deadlocks.
"""

from __future__ import annotations

import os
import sys


def is_master() -> bool:
    master_pid = getattr(sys.modules.get("uwsgi"), "masterpid", None)
    return master_pid is not None and master_pid() == os.getpid()
