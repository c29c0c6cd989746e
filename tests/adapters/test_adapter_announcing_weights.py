"""The log names the engines that only their weights keep apart."""

from p2pkv.adapters.fingerprint.announcing import SETTINGS, WEIGHTS, with_other_weights
from p2pkv.adapters.keys import Fingerprint


def engine(weights, settings):
    extra = (WEIGHTS, weights), (SETTINGS, settings)
    return Fingerprint(model="Llama", dtype="bfloat16", block_tokens=16, layout="vllm", extra=extra)


def test_engines_that_differ_only_in_their_weights_are_found():
    engines = [engine(weights, settings) for settings in "12" for weights in "ab"]
    records = {each.digest(): each for each in engines}
    assert with_other_weights(engines[0], records) == [engines[1].digest()]
