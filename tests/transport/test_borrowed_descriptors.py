"""The check of a node's user borrows a descriptor of libzmq, which aborts if that is closed."""

import gc
import os
import socket
import sys
from itertools import count

from p2pkv.transport.own_user import NodeCheck


class Interrupt(BaseException):
    pass


def is_interrupted_at(instruction, function, *arguments):
    """Calls the function, and raises in it before its instruction with this number."""
    numbers = count()

    def trace(frame, event, _):
        frame.f_trace_opcodes = True
        if event == "opcode" and next(numbers) == instruction:
            raise Interrupt
        return trace if frame.f_code is function.__code__ else None

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        function(*arguments)
    except Interrupt:
        return True
    finally:
        sys.settrace(earlier)
    return False


def test_no_interrupt_of_the_check_closes_the_descriptor():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as own,
    ):
        instruction, inode = 0, os.fstat(own.fileno()).st_ino
        while is_interrupted_at(instruction, NodeCheck().require_own, own.fileno()):
            gc.collect(0)
            assert os.fstat(own.fileno()).st_ino == inode
            instruction += 1
        assert instruction > 20
