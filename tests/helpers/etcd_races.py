"""Lets a test choose the order of requests, responses and watch events of a real etcd."""

import asyncio
import secrets
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from unittest.mock import patch

import msgspec
from clusters import LONG_S, PATIENT_ETCD

from p2pkv.cluster.etcd.client import EtcdClient
from p2pkv.cluster.metadata.authority import discover
from p2pkv.cluster.metadata.etcd_view import Keys
from p2pkv.cluster.metadata.records import BucketRecord
from p2pkv.testing.waiting import until


def record(primary, *backups, epoch=1, generation=1, assigned=("a",)):
    in_sync = primary, *backups
    return BucketRecord(
        epoch=epoch, generation=generation, primary=primary, in_sync=in_sync, assigned=assigned
    )


class DelayedCall:
    """Delays the next call of an async method until ``release``, or only its ``response``."""

    def __init__(self, owner, name, response=False):
        self.arguments = None
        self._released = asyncio.get_running_loop().create_future()
        method = getattr(owner, name)

        async def delayed(*arguments, **options):
            setattr(owner, name, method)
            result = await method(*arguments, **options) if response else None
            self.arguments = arguments
            if (instead := await self._released) is not None:
                return instead
            return result if response else await method(*arguments, **options)

        setattr(owner, name, delayed)

    async def reached(self):
        await until(lambda: self.arguments is not None, "the call was not made")

    def release(self, instead=None):
        self._released.set_result(instead)

    def fail(self, error):
        self._released.set_exception(error)


class LaggingClient(EtcdClient):
    """Its watch lags while ``watching`` is clear, and raises ``error`` at the next event."""

    witness = error = None

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.watching = asyncio.Event()
        self.watching.set()

    async def watch(self, prefix, start_revision, witness=None):
        self.witness = witness
        async with aclosing(super().watch(prefix, start_revision, witness)) as batches:
            async for events in batches:
                await self.watching.wait()
                if error := self.error:
                    self.error = None
                    raise error
                yield events


class Metadata(AsyncExitStack):
    """A new cluster's keys in etcd, which the test changes as other nodes and failures would."""

    def __init__(self, server):
        super().__init__()
        self.config = server.config(session_ttl_s=LONG_S, **PATIENT_ETCD)
        self.cluster = f"test-{secrets.token_hex(4)}"
        self.keys = Keys(self.cluster)
        self.clients = []
        """The client of each ``EtcdAuthority``, in the order of their creation."""

    async def __aenter__(self):
        def new_client(*arguments, **options):
            self.clients.append(LaggingClient(*arguments, **options))
            return self.clients[-1]

        self.enter_context(patch("p2pkv.cluster.metadata.authority.EtcdClient", new_client))
        self.etcd = await self.enter_async_context(EtcdClient(self.config))
        return self

    async def spawn(self, job):
        """Runs a task until the end of the test."""
        return await self.enter_async_context(_running(job))

    async def read(self):
        return await discover(self.config, self.cluster)

    async def write(self, record):
        """Replaces the record of bucket 0, and returns its revision."""
        return await self.etcd.put(self.keys.bucket(0), msgspec.json.encode(record))

    async def expire(self, node):
        await self.etcd.revoke((await self.etcd.get(self.keys.node(node))).lease)

    async def lose_data(self, view):
        """Loses the record of bucket 0, and waits until ``view`` shows a new history."""
        await self.etcd.delete(self.keys.bucket(0))
        await until(lambda: view.history.mark, "the loss was not noticed")

    async def let_others_run(self):
        """Makes more round trips to etcd than any task needs that is not blocked."""
        for _ in range(10):
            await self.etcd.put(b"/unrelated", b"")


@asynccontextmanager
async def _running(job):
    task = asyncio.create_task(job)
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
