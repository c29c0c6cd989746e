"""Stands for another rank of the host, which takes its time over a file of weights."""

import threading
from contextlib import ExitStack, contextmanager

from p2pkv.adapters.fingerprint import digest_cache


@contextmanager
def being_read(file):
    """Holds the file's lock and shows progress. Yields a function that gives it up early."""
    ended = threading.Event()
    with ExitStack() as held:
        entry = held.enter_context(
            digest_cache.entry_of(file.name, digest_cache.FileStamp.of(file))
        )
        assert entry.try_lock()

        def beat():
            while not ended.wait(0.01):
                entry.beat()

        thread = threading.Thread(target=beat)
        thread.start()
        held.callback(thread.join)
        held.callback(ended.set)
        yield held.close
