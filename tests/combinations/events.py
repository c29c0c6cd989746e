"""The failures and other events of a seed.

An event is a generator, which yields whenever the engines should run on. It returns True if it has
really happened. Node events follow each other, and cache events overlap them.
"""

import math
import os
import resource
import signal
import subprocess
import sys
import time
from contextlib import suppress

from clusters import SOON_FENCE
from lib.playback.scale import BLOCK_BYTES

from combinations.fleet import PATIENCE_S
from combinations.hits import stored_blocks
from combinations.settings import ENGINE_EVENTS, EXCLUSIVE
from p2pkv import P2PKVError

POLL_S = 0.03
"""While an event waits for the clock, the engines pause this long between turns, to save CPU."""
TIMEOUT_S = 0.5
"""Cache events give up soon, since a paused node resumes only when they have yielded."""


def until(condition, what):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(POLL_S)
        yield


def sleep(seconds):
    end = time.monotonic() + seconds
    yield from until(lambda: time.monotonic() >= end, "the time has passed")


class Events:
    """Runs those of the events ``names`` that the seed has drawn, and then ``last``."""

    def __init__(self, deployment, traffic, names, last=None):
        self._deployment, self._cluster, self._traffic = deployment, deployment.cluster, traffic
        self._chance = deployment.settings.random(names)
        self._names = [name for name in names if getattr(deployment.settings, name)]
        self._names += ["failed_loads"] * 2 * ("failed_loads" in self._names)
        self._chance.shuffle(self._names)
        self._names += [last] if last and getattr(deployment.settings, last) else []
        self.occurred = []
        """The events so far, each with ``EXCLUSIVE`` if that was on at its start."""

    def run(self):
        for name in self._names:
            yield from self._serve(1, lambda engine: engine.loading)
            yield from self._serve(1, lambda engine: engine.loading or engine.is_saving)
            if name in ENGINE_EVENTS and self._deployment.settings.moves:
                yield from self._serve(1, lambda engine: engine.is_recalling)
            is_exclusive = any(engine.is_exclusive for engine in self._deployment.progress)
            if (yield from getattr(self, name)()):
                self.occurred.append([name, EXCLUSIVE] if is_exclusive else [name])
            yield from self._serve(1)

    def _serve(self, caches, is_due=lambda engine: False):
        """Waits until each engine has served about this many times its cache, or one ``is_due``."""
        return self._traffic.serve(caches, lambda: any(map(is_due, self._deployment.progress)))

    # -- node events

    @property
    def _nodes(self):
        return [node for node in self._cluster if node.running]

    def _victim(self):
        """Prefers the first engine's node."""
        return self._chance.choice([self._nodes[0], *self._nodes])

    def _recovery(self):
        """Moves from a slow disk may take minutes, so each one renews the deadline."""
        nodes, deployment, left = self._nodes, self._deployment, math.inf

        def has_advanced():
            return deployment.is_settled(nodes) or 0 < deployment.moving_buckets() < left

        yield from until(lambda: all(node.serves for node in nodes), "the nodes serve")
        while not deployment.is_settled(nodes):
            yield from until(has_advanced, "another bucket has moved")
            left = min(left, deployment.moving_buckets())
        return True

    def pause(self):
        (node := self._victim()).pause()
        yield from sleep(self._chance.choice([0.4, 1.5, 2.5]))
        node.resume()
        return (yield from self._recovery())

    def death(self):
        is_final = len(self._nodes) > 2 and self._chance.random() < 0.5
        (node := self._victim()).kill()
        yield from sleep(self._chance.choice([0.1, 1.0]))
        node.expire()
        if not is_final:
            node.start()
        return (yield from self._recovery())

    def restart(self):
        (node := self._victim()).send(signal.SIGTERM)
        yield from until(lambda: not node.running, "the node has stopped")
        node.start()
        return (yield from self._recovery())

    def drain(self):
        """The drained node then leaves, or takes buckets again."""
        node = self._victim()
        errors = yield from self._command("drain", node.name, "--force")
        assert not self._cluster.owned(node.name), f"the drain has failed: {errors}"
        if len(self._nodes) > 2 and self._chance.random() < 0.7:
            node.send(signal.SIGTERM)
            yield from until(lambda: not node.running, "the node has left")
        else:
            yield from self._serve(1)
            yield from self._command("drain", node.name, "--undo")
        return (yield from self._recovery())

    def _command(self, *words):
        config = self._nodes[0].config
        command = [sys.executable, "-m", "p2pkv", *words, f"--cluster={config.cluster}"]
        command += [f"--etcd-endpoints={config.etcd.endpoints[0]}", f"--timeout={PATIENCE_S}"]
        command += [f"--key-file={config.key_file}"] * bool(config.key_file)
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as run:
            try:
                yield from until(lambda: run.poll() is not None, f"{words} has ended")
            finally:
                run.kill()
            return run.stderr.read()

    def join(self):
        self._deployment.add_node()
        return (yield from self._recovery())

    def fence(self):
        (etcd := self._cluster.etcd.members[0]).pause()
        yield from sleep(SOON_FENCE["fence_after_s"] + 1)
        etcd.resume()
        yield from self._recovery()
        return self._deployment.metric("fences_total") > 0

    def etcd_outage(self):
        (etcd := self._cluster.etcd.members[0]).kill()
        yield from sleep(self._chance.choice([0.5, 2.5]))
        etcd.restart(wait=False)
        yield from until(etcd.healthy, "etcd is back")
        return (yield from self._recovery())

    def drive_failure(self):
        """Makes the node's writes to files fail. The engines stand still meanwhile, since the limit
        would also end a node that takes more shared memory."""
        pid, deployment = self._victim().pid, self._deployment
        time.sleep(0.5)
        limits = resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
        # A disk without a write budget writes only to invalidate a block.
        self._delete(0, lambda block: self._chance.random() < 0.1)
        time.sleep(0.3)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, limits)
        yield
        return deployment.metric("disk_errno") > 0

    # -- cache events

    def _delete(self, engine, is_chosen):
        client = self._deployment.clients[engine]
        with suppress(P2PKVError):
            keys = [block.key for block in stored_blocks(client, TIMEOUT_S) if is_chosen(block)]
            client.batch_delete(keys, timeout=TIMEOUT_S)

    def _fail_loads(self, share_of):
        """Deletes ``share_of()`` the blocks of each load in flight, and lets the loads go on.

        Returns the largest number of loads that have failed in one engine.
        """
        deployment, conversations = self._deployment, self._traffic.open
        before = deployment.call_all("counts")
        for engine, progress in enumerate(deployment.progress):
            names = set()
            for each in filter(None, map(conversations.get, progress.loading)):
                share = share_of()
                hashes = deployment.settings.layout.hashes(each.text)
                names.update(h for h in hashes if self._chance.random() < share)
            self._delete(engine, lambda block, names=names: block.name in names)
        deployment.call_all("release_transfers")
        yield from self._serve(0.3)
        pairs = zip(before, deployment.call_all("counts"), strict=True)
        return max(new["failed_loads"] - old["failed_loads"] for old, new in pairs)

    def lost_blocks(self):
        return (yield from self._fail_loads(lambda: 0.1)) > 0

    def failed_loads(self):
        """Stalls the loads until they fill the engines' caches, as a slow node would."""
        self._deployment.call_all("hold_loads")
        for _ in range(self._chance.choice([10, 40])):
            yield
        shares = self._chance.choice([[1], [1], [1, 0.1, 0]])
        return (yield from self._fail_loads(lambda: self._chance.choice(shares))) > 1

    def _until_resettable(self, engine):
        if self._deployment.settings.connector == "multi":
            yield from until(lambda: engine.call("may_reset"), "vLLM's offloading loads nothing")

    def reset(self):
        engine = self._chance.choice(self._deployment.engines)
        yield from self._until_resettable(engine)
        is_reset = engine.call("reset", self._chance.random() < 0.3)
        yield
        return is_reset

    def kill(self):
        self._deployment.kill(self._chance.randrange(len(self._deployment.engines)))
        yield
        return True

    def hang(self):
        deployment = self._deployment
        engine = self._chance.randrange(len(deployment.engines))
        pid = deployment.engines[engine]._process.pid
        deployment.stopped.add(engine)
        os.kill(pid, signal.SIGSTOP)
        try:
            yield from sleep(self._chance.choice([0.2, 1.5]))
        finally:
            os.kill(pid, signal.SIGCONT)
            deployment.stopped.clear()
        return True

    def engine_pause(self):
        (engine := self._chance.choice(self._deployment.engines)).call("pause")
        yield from sleep(0.5)
        engine.call("resume")
        return True

    def weight_update(self):
        """One engine has other weights for a while."""
        engine = self._chance.choice(self._deployment.engines)
        for _ in range(2):
            yield from self._until_resettable(engine)
            engine.call("negate_weights")
            yield from self._serve(1)
        return True

    def burst(self):
        """Another client writes as much as a tight cluster holds."""
        deployment, value, stored = self._deployment, bytes(4 * BLOCK_BYTES), 0
        size = min(deployment.node_bytes, 32 << 20) * len(self._nodes)
        for batch in range(16):
            keys = (f"burst/{batch}/{number}" for number in range(size // 16 // len(value)))
            with suppress(P2PKVError):
                deployment.admin.batch_put(dict.fromkeys(keys, value), timeout=TIMEOUT_S)
                stored += 1
            yield
        return stored > 0

    def idle_bursts(self):
        """All conversations return together to idle engines, as in a batch job.

        Before the later bursts, the engines lose their own caches, as in a restart.
        """
        deployment, traffic = self._deployment, self._traffic
        traffic.is_paused = True
        for is_restarted in False, True, True:
            while traffic.open or any(engine.is_busy for engine in deployment.progress):
                yield
            if is_restarted:
                deployment.call_all("clear_own_caches")
            traffic.return_together()
        traffic.is_paused = False
        return bool(traffic.open)
