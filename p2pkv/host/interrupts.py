"""Tells the exception of a signal handler from the errors of the code that it interrupts.

Python runs a handler between any two steps of the main thread. A handler for an alarm typically
raises TimeoutError, which is an OSError: ``except OSError`` would take it for a broken socket.
"""

from __future__ import annotations


def raise_if_interrupt(error: BaseException) -> None:
    """Raises the error again if it comes from a signal handler.

    A handler is known by being given the frame that it was called from, which holds whichever
    handler is installed by now.
    """
    entry = error.__traceback__
    while entry is not None and entry.tb_next is not None:
        caller, entry = entry.tb_frame, entry.tb_next
        for value in list(entry.tb_frame.f_locals.values()):
            if value is caller or (type(value) is tuple and value and value[-1] is caller):
                raise error
