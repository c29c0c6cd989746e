"""Shows a real model skip its prefill, with a cluster of three nodes on this machine.

    scripts/demo            prepares an environment and runs this

See demo_model.py. If the model cannot run here, this says why and runs demo_arrays.py.
"""

from __future__ import annotations

import argparse
import signal
import sys
from pathlib import Path

import demo_arrays
from demo_processes import MiB, node_memory_bytes

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MODEL_NODE_BYTES = 160 * MiB
"""One node must hold the KV cache of the whole document."""
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Unavailable(Exception):
    """Says why the model cannot run here."""


def prepare_model() -> Path:
    """Returns the directory of the model's files. Raises Unavailable."""
    if node_memory_bytes() < MODEL_NODE_BYTES:
        raise Unavailable("/dev/shm is too small; give a container --shm-size=1g")
    print("Importing torch and transformers ...")
    try:
        import demo_model
    except Exception as error:  # A broken installation of torch raises errors of many types.
        raise Unavailable(f"it needs torch and transformers ({brief(error)})") from error
    print(f"Fetching {MODEL} from Hugging Face (270 MB, only once) ...")
    try:
        return demo_model.download(MODEL)
    except Exception as error:  # The types depend on the hub's library for HTTP.
        raise Unavailable(f"it could not be downloaded ({brief(error)})") from error


def brief(error: Exception) -> str:
    return f"{type(error).__name__}: {error}".splitlines()[0]


def stop(number: int, _: object) -> None:
    """Unwinds the demo, which ends its processes. A second signal must not interrupt that."""
    for each in STOP_SIGNALS:
        signal.signal(each, signal.SIG_IGN)
    raise SystemExit(128 + number)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--numpy", action="store_true", help="store plain arrays, which needs no torch and no model"
    )
    which.add_argument("--require-model", action="store_true", help="fail if the model cannot run")
    parser.add_argument("--seed", type=int, default=7, help="the seed of the plain arrays")
    arguments = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    for number in STOP_SIGNALS:
        signal.signal(number, stop)
    if not arguments.numpy:
        try:
            directory = prepare_model()
        except Unavailable as why:
            if arguments.require_model:
                raise SystemExit(f"The model cannot run: {why}.") from None
            print(f"The model cannot run: {why}.\nThe demo stores plain arrays instead.")
        else:
            import demo_model

            demo_model.run(MODEL, directory)
            return
    demo_arrays.run(arguments.seed)


if __name__ == "__main__":
    main()
