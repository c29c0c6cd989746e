"""Plays one seed, and checks it."""

import time
import traceback
from collections import Counter
from contextlib import ExitStack, closing

from lib.playback.hosts import EngineFailed

from combinations import lru
from combinations.deployment import PATIENCE_S, Deployment
from combinations.events import Events
from combinations.hits import needless_misses
from combinations.settings import CACHE_EVENTS, EXCLUSIVE, NODE_EVENTS, pairs_of
from combinations.traffic import Traffic
from p2pkv.testing.waiting import wait_for

WARM_UP_CACHES, SAMPLE_CACHES = 8, 10
"""Before the events, each engine serves this many times its cache, to fill the nodes and turn
exclusive caching on, and then to have its hits counted."""
SAMPLES_MAX = 4


class Scenario:
    def __init__(self, settings, folder):
        self.settings, self.folder = settings, folder
        self.failures, self.counts, self.seconds = [], Counter(), 0.0
        self.hit_rates = lru.HitRates(0, 0)
        self.pairs = set()
        """The pairs of choices that have really occurred together."""

    def summary(self):
        counts, rates = self.counts, self.hit_rates
        return (
            f"{counts['requests']} requests, "
            f"{counts['exclusive_caching_requests:exclusive']} with exclusive caching, "
            f"{rates.measured:.0%} hits before the events (LRU: {rates.expected:.0%}), "
            f"{counts['failed_loads']} failed loads, {counts['checked_hits']} hits checked, "
            f"{counts['misses_without_entries']} of which lacked directory entries"
        )

    def play(self):
        began = time.monotonic()
        self.folder.mkdir()
        try:
            with ExitStack() as stack:
                self._play(stack, Deployment(stack, self.settings, self.folder))
        except EngineFailed as error:
            self.failures.append(str(error).strip().splitlines()[-1])
        except Exception:
            self.failures.append(traceback.format_exc(limit=-2))
        for log in self.folder.glob("*.log"):
            if not self.failures and "Traceback" in log.read_text(errors="replace"):
                self.failures.append(f"{log.name} has a traceback")
        self.seconds = time.monotonic() - began
        return self

    def _play(self, stack, deployment):
        traffic = Traffic(self.settings)
        deployment.call_all("wait_patiently")
        _serve(deployment, traffic, [self._check_hit_rate(deployment, traffic)], drains=False)
        deployment.call_all("restore_timers")
        lanes = [
            Events(deployment, traffic, NODE_EVENTS),
            Events(deployment, traffic, CACHE_EVENTS, last="idle_bursts"),
        ]
        _serve(deployment, traffic, [stack.enter_context(closing(lane.run())) for lane in lanes])
        self.counts = sum(deployment.call_all("counts"), Counter())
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
        counts = sum(deployment.call_all("counts"), Counter())
        if counts["wrong"]:
            self.failures.append(f"{counts['wrong']} blocks were wrong")
        if steps := counts["endless_delays"]:
            self.failures.append(f"in {steps} steps, nothing would have ended an admission's delay")
        self._note_pairs(deployment, traffic, [event for lane in lanes for event in lane.occurred])

    def _check_hit_rate(self, deployment, traffic):
        """Lets the traffic run without events, and compares its hits with an LRU cache's.

        A sample may have only a few dozen requests, so one that falls short is enlarged.
        """
        yield from traffic.serve(WARM_UP_CACHES)
        warm_up = len(traffic.served)
        for _ in range(SAMPLES_MAX):
            yield from traffic.serve(SAMPLE_CACHES)
            rates = lru.hit_rates(self.settings, deployment.node_bytes, traffic.served, warm_up)
            self.hit_rates = rates
            if rates.measured >= rates.expected - lru.MARGIN:
                return
        self.failures.append(
            f"without events, the hit rate is {rates.measured:.0%} instead of "
            f"{rates.expected:.0%}: {deployment.call_all('counts')}"
        )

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


def _serve(deployment, traffic, lanes, *, drains=True):
    """Sends requests until the ``lanes`` have ended. If it ``drains``, it awaits all responses."""
    deadline = time.monotonic() + PATIENCE_S
    while lanes or (drains and traffic.open):
        for engine, progress in enumerate(deployment.progress):
            aborts = traffic.aborts(progress.open) if progress.responses or progress.loading else []
            arrivals = traffic.arrivals(engine, is_ending=not lanes)
            for response in deployment.run(engine, arrivals, aborts):
                traffic.answered(engine, response)
                deadline = time.monotonic() + PATIENCE_S
        assert time.monotonic() < deadline, f"hang: {deployment.call_all('describe')}"
        lanes = [lane for lane in lanes if next(lane, "ended") != "ended"]
