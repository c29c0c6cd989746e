"""Plays one seed, and checks it."""

import time
import traceback
from collections import Counter
from contextlib import ExitStack, closing

from lib.playback.hosts import EngineFailed

from combinations.arms import Comparison, Computed
from combinations.deployment import Deployment
from combinations.events import Events
from combinations.fleet import Proxy
from combinations.hits import needless_misses
from combinations.settings import CACHE_EVENTS, EXCLUSIVE, NODE_EVENTS, pairs_of
from combinations.traffic import Traffic
from p2pkv.testing.waiting import wait_for


class Played:
    """Starts a seed's deployment, lets a subclass ``_play`` with it, and collects the failures."""

    deployment_class = Deployment

    def __init__(self, settings, folder):
        self.settings, self.folder = settings, folder
        self.failures, self.counts, self.seconds = [], Counter(), 0.0

    def play(self):
        began = time.monotonic()
        try:
            with ExitStack() as stack:
                places = self.folder, self.folder.parent
                self._play(stack, self.deployment_class(stack, self.settings, *places))
        except EngineFailed as error:
            self.failures.append(str(error).strip().splitlines()[-1])
        except Exception:
            self.failures.append(traceback.format_exc(limit=-2))
        for log in self.folder.rglob("*.log"):
            if not self.failures and "Traceback" in log.read_text(errors="replace"):
                self.failures.append(f"{log.name} has a traceback")
        self.seconds = time.monotonic() - began
        return self


class Scenario(Played):
    def __init__(self, settings, folder, over_ideal):
        super().__init__(settings, folder)
        self._over_ideal = over_ideal
        self.computed, self.causes = Computed(), {}
        self.pairs = set()
        """The pairs of choices that have really occurred together."""

    def summary(self):
        counts, computed = self.counts, self.computed
        return (
            f"{counts['requests']} requests, "
            f"{counts['exclusive_caching_requests:exclusive']} with exclusive caching, "
            f"{computed.defaults:.1%} computed before the events (inclusive: "
            f"{computed.inclusive:.1%}; {computed.over_ideal:.3f} times the ideal), "
            f"{counts['recalls:written']} recalls, "
            f"{counts['failed_loads']} failed loads, {counts['checked_hits']} hits checked, "
            f"{counts['misses_without_entries']} of which lacked directory entries"
        ) + "".join(f"\n    {count} misses: {cause}" for cause, count in self.causes.items())

    def _play(self, stack, deployment):
        traffic = Traffic(self.settings)
        comparison = Comparison(deployment, traffic, self.folder)
        self.computed, self.causes = comparison.computed, comparison.causes
        self.failures += comparison.failures
        if self.computed.over_ideal > 1.05 * self._over_ideal:
            self.failures.append(
                f"it has computed {self._over_ideal} times the ideal's tokens before"
            )
        lanes = [
            Events(deployment, traffic, NODE_EVENTS),
            Events(deployment, traffic, CACHE_EVENTS, last="idle_bursts"),
        ]
        _serve(deployment, traffic, [stack.enter_context(closing(lane.run())) for lane in lanes])
        self.counts = deployment.counts()
        running = [node for node in deployment.cluster if node.running]
        deployment.cluster.wait(lambda: deployment.is_settled(running), "no bucket moves")
        deployment.cluster.wait_copied()
        wait_for(lambda: not deployment.metric("fenced"), "no node is fenced")
        deployment.call_all("wait_patiently")
        for engine in range(len(deployment.engines)):
            deployment.finish(engine)
        self.failures += [f"leaked: {leaks}" for leaks in deployment.call_all("leaks") if leaks]
        wait_for(lambda: not any(deployment.call_all("has_open_breakers")), "the breakers close")
        prompts = [conversation.turn.prompt for conversation in traffic.idle]
        self.failures += needless_misses(deployment, prompts, self.counts)
        self.failures += deployment.violations()
        counts = deployment.counts()
        if counts["wrong"]:
            self.failures.append(f"{counts['wrong']} blocks were wrong")
        if steps := counts["endless_delays"]:
            self.failures.append(f"in {steps} steps, nothing would have ended an admission's delay")
        self._note_pairs(deployment, traffic, [event for lane in lanes for event in lane.occurred])

    def _note_pairs(self, deployment, traffic, events):
        was_on = {
            "preemptions": self.counts["preemptions"],
            "disk=exhausted": deployment.metric("disk_written_bytes_total") < deployment.node_bytes,
            "path=shm": any(deployment.call_all("uses_shared_memory")),
        }
        drawn = [*self.settings.features, *traffic.occurred, "preemptions"]
        lasting = [choice for choice in drawn if was_on.get(choice, True)]
        self.pairs = pairs_of(lasting + [event[0] for event in events])
        self.pairs.update(*map(pairs_of, events))
        if self.counts["exclusive_caching_requests:exclusive"]:
            self.pairs |= pairs_of([*lasting, EXCLUSIVE])


def _serve(deployment, traffic, lanes):
    """Sends requests until the ``lanes`` have ended, and awaits all responses."""
    proxy = Proxy(deployment)
    while lanes or traffic.open:
        for engine, progress in enumerate(deployment.progress):
            may_abort = (
                progress.responses or progress.loading
            ) and engine not in deployment.stopped
            aborts = traffic.aborts(progress.open) if may_abort else []
            for name in proxy.run(engine, traffic.arrivals(engine, is_ending=not lanes), aborts):
                traffic.answered(name)
        lanes = [lane for lane in lanes if next(lane, "ended") != "ended"]
