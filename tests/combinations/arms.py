"""Plays the phase without events in virtual time, with the defaults and in two other arms."""

from contextlib import ExitStack
from typing import NamedTuple

from combinations import script
from combinations.admissions import Admissions
from combinations.deployment import Deployment
from combinations.fleet import Fleet

WARM_UP_CACHES, SAMPLE_CACHES = 8, 10
"""Each engine serves this many times its cache, to fill the nodes and turn exclusive caching on,
and then to have its computed tokens counted."""
SAMPLES_MAX = 4
TURNS_MIN, NOISE_MAX = 300, 0.09
"""With fewer turns, two runs of one arm may differ by this share of the prompts' tokens."""
LOSS_MAX = 0.01
"""The defaults may compute this share of the prompts' tokens more than inclusive caching does."""


class Computed(NamedTuple):
    """The tokens that each arm has computed in prefills, over those of the prompts."""

    defaults: float = 0
    inclusive: float = 0
    ideal: float = 1

    @property
    def over_ideal(self):
        return self.defaults / self.ideal


class Arm:
    def __init__(self, fleet, traffic):
        self._fleet, self._open_tokens, self._played = fleet, traffic.open_tokens, []
        self.hits = {}

    def computed(self, scripts):
        """Plays the scripts that are new. Returns the share computed since the first one."""
        for lines in scripts[len(self._played) :]:
            self.hits |= script.play(self._fleet, lines, self._open_tokens)
            self._played.append(self._fleet.counts()["prefill_tokens"])
        prompts = sum(len(line.turn.prompt) for lines in scripts[1:] for line in lines)
        return (self._played[-1] - self._played[0]) / prompts


class Comparison:
    """``deployment`` has the defaults. The other arms get folders in ``folder``."""

    def __init__(self, deployment, traffic, folder):
        self._deployment, self._traffic, self._folder = deployment, traffic, folder
        self._settings = settings = deployment.settings
        self._scripts = [script.record(traffic, WARM_UP_CACHES), self._sample()]
        self.failures, self.causes, self.checked = [], {}, 0
        deployment.use_virtual_time()
        self.computed, ideal_hits = self._compare()
        self._check_admissions(ideal_hits if settings.memory == "ample" else {})
        deployment.use_real_time()

    def _sample(self):
        lines = script.record(self._traffic, SAMPLE_CACHES)
        # Without a disk that keeps up, a crash loses what only the GPU has.
        if self._settings.kill and self._settings.disk == "fast":
            lines[len(lines) // 2] = lines[len(lines) // 2]._replace(kills=True)
        return lines

    def _is_conclusive(self, ours, inclusive):
        """Nodes follow the real clock when they overflow, so a short sample may pass by chance."""
        repeats = self._settings.nodes == 1 or self._settings.memory == "ample"
        is_long = sum(map(len, self._scripts[1:])) >= TURNS_MIN
        return ours <= inclusive + LOSS_MAX - (0 if repeats or is_long else NOISE_MAX)

    def _compare(self):
        """Judges the mean of all samples, and adds one until that is conclusive."""
        scripts, defaults = self._scripts, Arm(self._deployment, self._traffic)
        ours = inclusive = defaults.computed(scripts)
        with ExitStack() as stack:
            # Until exclusive caching turns on, the two arms are the same.
            if self._deployment.counts()["exclusive_caching_requests:exclusive"]:
                other = Arm(fleet := self._inclusive(stack), self._traffic)
                inclusive = other.computed(scripts)
                while len(scripts) <= SAMPLES_MAX and not self._is_conclusive(ours, inclusive):
                    scripts.append(self._sample())
                    ours, inclusive = defaults.computed(scripts), other.computed(scripts)
                if ours > inclusive + LOSS_MAX:
                    self.failures.append(f"inclusive caching computes only {inclusive:.1%}")
                self.failures += fleet.violations()
        with ExitStack() as stack:
            ideal = Arm(self._ideal(stack), self._traffic)
            return Computed(ours, inclusive, ideal.computed(scripts)), ideal.hits

    def _inclusive(self, stack):
        places = self._folder / "inclusive", self._folder.parent
        deployment = Deployment(stack, self._settings, *places, late_saves=False)
        deployment.use_virtual_time()
        return deployment

    def _ideal(self, stack):
        """Has no store, but caches as large as an engine's cache and its part of the node."""
        settings = self._settings
        fleet = Fleet(stack, settings, self._folder / "ideal", self._folder.parent)
        blocks = settings.layout.blocks + self._deployment.blocks_per_engine
        for _ in settings.hosts:
            fleet.add_engine("combinations.plain_engine", blocks)
        return fleet

    def _check_admissions(self, ideal_hits):
        tenants, records = self._deployment.tenants, self._deployment.records()
        for tenant in set(tenants):
            own = [(engine, record) for engine, record in records if tenants[engine] == tenant]
            admissions = Admissions(self._settings, own, ideal_hits)
            self.failures += admissions.failures
            self.checked += admissions.checked
            for cause, count in admissions.causes.items():
                self.causes[cause] = self.causes.get(cause, 0) + count
