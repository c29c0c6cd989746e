"""The log filter for gRPC's poller."""

import asyncio
import errno
from contextlib import suppress
from unittest import mock

import grpc

from p2pkv.host import grpc_use


async def test_a_failed_read_of_the_poller_is_not_logged_even_if_its_handle_was_cancelled(
    monkeypatch, caplog
):
    loop, pollers = asyncio.get_running_loop(), []
    add_reader = loop.add_reader
    monkeypatch.setattr(loop, "add_reader", lambda *a: (pollers.append(a[1:]), add_reader(*a)))
    grpc_use.begin(loop)
    async with grpc.aio.insecure_channel("unix-abstract:never-dialled"):
        ((poll, *arguments),) = pollers
        closed = OSError(errno.EBADF, "closed by another thread")
        with mock.patch("socket.socket.recv", side_effect=closed), suppress(OSError):
            poll(*arguments)
    grpc_use.end(loop)
    for error in closed, (other := OSError("of another callback")):
        loop.call_exception_handler({"message": "Exception in callback None()", "exception": error})
    assert [record.exc_info[1] for record in caplog.records] == [other]
