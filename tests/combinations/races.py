"""Draws and plays a seed of ``--races``: short, hostile traffic, which only the oracle checks."""

from collections import Counter
from itertools import chain, count, islice

from combinations import settings
from combinations.deployment import Deployment
from combinations.planted import BUGS
from combinations.race_traffic import RaceTraffic
from combinations.scenario import Played
from p2pkv.engine_fit.versions import version_of

ATTEMPTS = 20
"""A planted bug must show in one of this many suitable seeds."""
FIXED = {
    "engines": "two_on_one_host",
    "roles": "both",
    "nodes": 1,
    "shards": 1,
    "memory": "tight",
    "copies": 1,
    "disk": "none",
    "tenants": "none",
    "ttl": "none",
    "path": "tcp",
    "fence": "no",
    "death": "no",
    "pause": "no",
}
DRAWN = {
    "model": ("tiny",) * 7 + ("gpt_oss", "gemma", "deepseek_v4"),
    "layers": ("full", "full", "window", "recurrent", "recurrent"),
    "connector": ("alone", "alone", "alone", "multi"),
    "ranks": (1, 1, 2),
    "drafts": (0, 0, 3),
    "unit": (0, 8),
    "chunk": (0, 0, 128),
    "blocks": (160, 160, 512),
    "crowd": ("chats", "answers", "prompts", "batch"),
    "resets": ("rare", "after_failures"),
}
"""``unit`` is vLLM's ``prefix_match_unit``, ``chunk`` its long-prefill threshold, and ``blocks``
the cache of a tiny model. Long ``answers`` or long new ``prompts`` cause preemptions."""
KNOWN_CHOICES = {f"{name}={value}" for name, values in DRAWN.items() for value in values}


class RaceSettings(settings.Settings):
    bug = None
    """One of ``BUGS``, which the engines plant."""

    @property
    def choices(self):
        return [f"{name}={getattr(self, name)}" for name in (*DRAWN, "policy", "scheduling")]

    @property
    def layout(self):
        usual = super().layout
        return usual._replace(unit=self.unit, blocks=self.blocks or usual.blocks)

    @property
    def arguments(self):
        unit = {"prefix_match_unit": self.unit} if self.unit else {}
        return {"long_prefill_token_threshold": self.chunk} | unit


def draw(seed, fixed=(), bug=None):
    chance, fixed = settings.Settings(seed=seed).random("races"), dict(c.split("=") for c in fixed)
    given = {name: chance.choice(values) for name, values in DRAWN.items()}
    given = {name: type(value)(fixed.get(name, value)) for name, value in given.items()}
    if given["model"] != "tiny":
        given |= {"layers": "window", "blocks": 0}
    # With vLLM 0.32, the connector refuses hashes that are finer than a recurrent block.
    if given["layers"] != "recurrent" or version_of("vllm") < (0, 33):
        given["unit"] = 0
    if given["connector"] == "multi":  # vLLM's offloading would need a second rank too.
        given["ranks"] = 1
    given["histories"] = "quarter"
    if given["crowd"] == "batch":
        given |= {"policy": "priority", "chunk": 128, "histories": "whole"}
    usual = settings.draw(seed, [f"{n}={v}" for n, v in (FIXED | fixed | given).items()])
    return RaceSettings(**vars(usual) | given, bug=bug)


class RaceDeployment(Deployment):
    engine_module, steps = "combinations.race_engine", 1


class Race(Played):
    deployment_class = RaceDeployment

    def summary(self):
        counts = ", ".join(f"{what}: {number}" for what, number in sorted(self.counts.items()))
        return f"{' '.join(self.settings.choices)}\n    {counts}"

    def _play(self, stack, deployment):
        deployment.use_virtual_time()
        RaceTraffic(deployment, self.settings).play()
        self.failures += deployment.violations()
        self.counts = sum(deployment.call_all("checked"), Counter())


def finds(bug, seeds, folder):
    """Plants a bug in seeds that have what it needs, until the oracle finds it.

    Later seeds follow the given ones, since the nodes' real clock makes no two runs the same.
    """
    drawn = (draw(seed, bug=bug) for seed in chain(seeds, count(max(seeds) + 1)))
    for each in islice((s for s in drawn if BUGS[bug].needs.issubset(s.choices)), ATTEMPTS):
        race = Race(each, folder / f"{bug}-{each.seed}").play()
        if found := [line for line in race.failures if BUGS[bug].violation in line]:
            print(f"seed {each.seed} finds {bug} in {race.seconds:.0f} s: {found[0]}", flush=True)
            return True
        print(f"seed {each.seed} does not find {bug}", *race.failures, sep="\n    ", flush=True)
    return False
