"""Checks that a disk, in any state, does not lower the hit rate of the same conversations."""

import resource
import time
from contextlib import ExitStack
from statistics import fmean

from lib.playback.scale import BLOCK_BYTES

from combinations.deployment import PREFILL_OVER_SLOW_READS, Deployment
from combinations.settings import CHANCES, FEATURES, Settings, draw
from combinations.traffic import Turn
from p2pkv.testing.waiting import wait_for

STATES = "fast", "slow", "exhausted", "failed"
LOSS_MAX = 0.01
SAMPLES_MAX = 4
"""Two runs without a disk can differ by more than LOSS_MAX, so a mean of several decides then."""
SLOW_READS = 100_000
"""The bytes that the slow disk reads in a second."""
AT_ONCE, WARM_UP_TURNS, TURNS = 3, 120, 330


def settings_of(seed, state):
    """Consecutive seeds take turns with the kinds of layers, two copies and a tenant's share."""
    copies = 1 + seed % 2
    fixed = {
        "engines": "one",
        "connector": "alone",
        "roles": "both",
        "memory": "tight",
        "ttl": "none",
        "sizes": "equal",
        "histories": "quarter",
    }
    fixed |= {
        "layers": FEATURES["layers"][seed % 3],
        "nodes": copies,
        "copies": copies,
        "shards": 1,
    }
    fixed |= {"tenants": ("one", "none")[seed // 2 % 2], "disk": state}
    return Settings(**vars(draw(seed, ["model=tiny"])) | dict.fromkeys(CHANCES, False) | fixed)


def turns_of(settings):
    """Yields batches of turns. They need more than the engine's cache, and than its node."""
    chance = settings.random("turns")
    system, texts = chance.randbytes(100), []
    for number in range(0, TURNS, AT_ONCE):
        while sum(map(len, texts)) < 1.9 * settings.layout.cache_tokens:
            texts.append(system + chance.randbytes(chance.randint(1000, 2000)))
        chance.shuffle(texts)
        prompts = [texts.pop() + chance.randbytes(chance.randint(10, 100)) for _ in range(AT_ONCE)]
        yield [Turn(str(number + at), prompt) for at, prompt in enumerate(prompts)]
        texts += [prompt for prompt in prompts if chance.random() > 0.05]


def fail_drives(deployment):
    """The limit on file sizes must end, since it would also keep the node's memory from growing."""
    kv, nodes = deployment.admin, list(deployment.cluster)
    kv.put("doomed", b"", write_once=True)
    wait_for(lambda: deployment.metric("disk_blocks") >= len(nodes), "the value is on disk")
    for node in nodes:
        limits = resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
    kv.delete("doomed")
    wait_for(lambda: all(s.figures["disk_errno"] for s in kv.stats().values()), "the drives fail")
    for node in nodes:
        resource.prlimit(node.pid, resource.RLIMIT_FSIZE, limits)


def play(deployment, turns):
    """Prefills take their time in all arms. Otherwise one slow read would hold its memory during
    hundreds of requests, and the more of them the faster the machine is."""
    (before,) = deployment.call_all("counts")
    deployment.finish(0, turns)
    (after,) = deployment.call_all("counts")
    computed = (after - before)["computed_blocks"] * BLOCK_BYTES
    time.sleep(computed / (PREFILL_OVER_SLOW_READS * SLOW_READS))


def hit_rate(settings, folder):
    with ExitStack() as stack:
        deployment = Deployment(stack, settings, folder, folder.parent, slow_reads=SLOW_READS)
        deployment.call_all("wait_patiently")
        if settings.disk == "failed":
            fail_drives(deployment)
        for number, turns in enumerate(turns_of(settings)):
            if number == WARM_UP_TURNS // AT_ONCE:
                (before,) = deployment.call_all("counts")
            play(deployment, turns)
        (total,) = deployment.call_all("counts")
        counts, metric = total - before, deployment.metric
        assert not total["wrong"]
        assert counts["exclusive_caching_requests:exclusive"], f"{settings.disk}: {counts}"
        proofs = {
            "fast": "loaded_total",
            "slow": "late_total",
            "exhausted": "behind",
            "failed": "errno",
        }
        assert settings.disk == "none" or metric(f"disk_{proofs[settings.disk]}"), settings.disk
        return counts["hit_tokens"] / counts["prompt_tokens"]


def compare(seed, folder, pool):
    """Prints a seed's hit rates, and returns True if no disk has lowered them."""
    began, samples = time.monotonic(), {state: [] for state in ("none", *STATES)}

    def sample(state):
        own = samples[state]
        own.append(hit_rate(settings_of(seed, state), folder / f"{seed}-{state}-{len(own)}"))

    short = STATES
    while short and len(samples["none"]) < SAMPLES_MAX:
        list(pool.map(sample, ("none", *short)))
        rates = {state: fmean(own) for state, own in samples.items()}
        short = [state for state in STATES if rates[state] < rates["none"] - LOSS_MAX]
    has_passed = not short
    shown = ", ".join(f"{state} {rate:.1%}" for state, rate in rates.items())
    verdict = "passed" if has_passed else "FAILED"
    print(f"seed {seed} {verdict} in {time.monotonic() - began:.0f} s: {shown}")
    print(f"    settings: {' '.join(settings_of(seed, 'any').choices)}", flush=True)
    return has_passed
