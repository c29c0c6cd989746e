"""A start that is cancelled releases what its threads go on to create."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster

from p2pkv import Node
from p2pkv.etcd_server import EtcdCluster
from p2pkv.server.lifecycle import life, starting
from p2pkv.server.lifecycle.warm_restart import WarmRestart
from p2pkv.testing.waiting import until

STEPS = {"open_arena": WarmRestart, "open_store": starting, "disk_of": life}


@pytest.mark.parametrize(
    ("step", "all_tasks"), [*((step, True) for step in STEPS), ("open_arena", False)]
)
async def test_a_cancelled_start_leaves_nothing_behind(
    etcd: EtcdCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, step: str, all_tasks: bool
) -> None:
    cluster, real = Cluster(0, etcd=etcd), getattr(STEPS[step], step)
    disk = {"disk_path": [str(tmp_path)], "disk_limit": 64 << 20}
    config = cluster.node_config(cluster.name, bucket_count=16, **disk)
    created, may_return, others = list[Any](), threading.Event(), asyncio.all_tasks()

    def slow(*arguments: Any) -> Any:
        created.append(real(*arguments))
        may_return.wait()
        return created[-1]

    def files() -> list[Path]:
        return list(Path("/dev/shm").glob(f"p2pkv-{config.node_id}-*"))

    monkeypatch.setattr(STEPS[step], step, slow)
    start = asyncio.create_task(Node(config).__aenter__())
    try:
        await until(lambda: created)
        assert files()
        for task in (tasks := asyncio.all_tasks() - others if all_tasks else {start}):
            task.cancel()
    finally:
        may_return.set()
    await asyncio.wait(tasks)
    assert start.cancelled()
    assert not files()
    async with Node(config):  # Its id and its disk are free again.
        pass
