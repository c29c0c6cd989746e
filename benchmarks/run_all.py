"""Runs the commands behind results.md one after the other, and saves what each prints.

    python benchmarks/run_all.py FOLDER --traces TRACES [--sections stores,checksums] [--list]

The commands run in FOLDER, which also takes their JSON files and the disks of their nodes. The
output of a section's second command is in SECTION-2.txt. A command that fails does not end the run,
but makes the exit code 1. README.md, beside this file, says what must be installed.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys
import time
from pathlib import Path

from peers import chosen

HERE = Path(__file__).absolute().parent
CONTEST_PYTHON = HERE.parent / ".venv-engines/layers/contest/bin/python"
TRACES = CONVERSATION, SYNTHETIC, AGENTIC = [
    f"--trace {{traces}}/{name}_trace.jsonl.xz" for name in ("conversation", "synthetic", "agentic")
]
OURS = "p2pkv-auto,p2pkv-tcp"
RESTART = f"restart.py {CONVERSATION} --folder {{out}}"
ROLLING = f"{RESTART} --rows rolling --on-stop"
LARGE_DISK = "--disk 12GiB --disk-block-bytes 1MiB"
SECTIONS = {
    "stores": [
        "peers.py --parts calls --seconds 0.08 --json calls.json --mooncake-python {contest} "
        f"--stores {OURS},redis,memcached-pylibmc,mooncake-shm,mooncake-tcp,memcpy,socket",
        f"peers.py --parts asyncio,copies,clients --clients 32 --seconds 0.1 --stores {OURS},redis",
        "peers.py --parts cluster",
        f"peers.py --parts pieces --stores {OURS} --set-mib 64 --rounds 7 --seconds 0.15",
        "embedded.py",
    ],
    "conversations": ["engines.py --quick --json --rounds nothing_to_reuse,killed --requests 12"],
    "first_token": ["engines.py --quick --json --rounds first_token"],
    "tight_memory": ["engines.py --json --rounds tight_memory"],
    "large_hit": [
        "engines.py --quick --json --rounds large_hit --requests 40 "
        "--arms none,p2pkv,p2pkv-tcp,lmcache,mooncake"
    ],
    "placement": [
        f"fleet.py {trace} --quick --json {fewer}"
        for trace in (AGENTIC, CONVERSATION)
        for fewer in ("", *(f"--arms host --routers sticky --engines {n}" for n in (4, 1)))
    ],
    "events": [f"fleet.py {AGENTIC} --events --quick --json"],
    "scale": ["scale.py --rounds 3"],
    "replay": [f"replay.py {trace} --kill --folder {{out}}" for trace in TRACES],
    "disk": [
        "disk.py {out} --block 64KiB --parts reads",
        "disk.py {out}",
        "cold_reads.py {out} --block 64KiB",
        "cold_reads.py {out}",
        "busy_disk.py {out}",
    ],
    "nodes": [
        "nodes.py --parts start,planner",
        "nodes.py --parts idle --copies 2",
        "nodes.py --parts trickle --copies 1",
    ],
    "load": ["load.py"],
    "copies": ["copies.py --clients 1 --seconds 0.4 --turns 3"],
    "lost_node": [
        f"lost_node.py {trace} --disk-times {n} --folder {{out}}"
        for trace in TRACES
        for n in (0, 3)
    ],
    "tenants": [f"tenants.py {trace}" for trace in TRACES],
    "restarts": [
        f"{ROLLING} keep --disks no",
        f"{ROLLING} keep --disks yes {LARGE_DISK}",
        f"{ROLLING} keep --disks yes --disk 256MiB --disk-block-bytes 16KiB --buckets 256",
        f"{ROLLING} drain --disks no",
        f"{RESTART} --rows start",
        f"{RESTART} --rows away {LARGE_DISK} --read-only",
        f"{RESTART} --rows away {LARGE_DISK} --absences late",
    ],
    "monitoring": ["monitoring.py --objects 2000000 --turns 30"],
    "checksums": ["checksums.py --seconds 0.1"],
    "encryption": ["encryption.py"],
    "prefix": ["prefix.py", "prefix.py --path auto"],
    "long_prompt": ["long_prompt.py --turns 2"],
    "vllm_blocks": ["vllm_blocks.py", "vllm_blocks.py --path ucx --rounds 0"],
    "gpu_estimates": [
        "gpu_estimates.py --rounds 5 --saves",
        "gpu_registering.py",
    ],
    "weights": ["weights.py --folder {out}"],
    "ucx": ["ucx_micro.py"],
    "failover": ["../scripts/failover.py --hosts 5 --rounds 30 --within 3 --rate 300"],
}


def command_of(line: str, places: dict[str, Path]) -> list[str]:
    script, *words = (word.format_map(places) for word in line.split())
    python = str(places["contest"]) if script == "engines.py" else sys.executable
    return [python, str(HERE / script), *words]


def run(command: list[str], output: Path) -> bool:
    """Runs the command in the folder of ``output``. Returns True if it has succeeded."""
    began = time.monotonic()
    with output.open("w") as file:
        print(f"$ {shlex.join(command)}", file=file, flush=True)
        try:
            ok = subprocess.call(command, cwd=output.parent, stdout=file, stderr=file) == 0
        except OSError as e:
            print(e, file=file)
            ok = False
    print(f"{output}: {'ok' if ok else 'FAILED'}, {time.monotonic() - began:.0f} s", flush=True)
    return ok


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("folder", type=Path, help="takes the outputs")
    add(
        "--sections",
        type=chosen(tuple(SECTIONS)),
        default=list(SECTIONS),
        metavar="A,B",
        help=f"of {', '.join(SECTIONS)} (default: all, which takes hours)",
    )
    add("--traces", type=Path, default=Path(), help="the folder of the traces that --list names")
    add("--contest-python", type=Path, default=CONTEST_PYTHON, help="has vLLM and Mooncake")
    add("--list", action="store_true", help="only print the commands")
    options = parser.parse_args(arguments)
    places = {
        "out": options.folder.absolute(),
        "traces": options.traces.absolute(),
        "contest": options.contest_python.absolute(),
    }
    failed = False
    for section in options.sections:
        for number, line in enumerate(SECTIONS[section], 1):
            command = command_of(line, places)
            if options.list:
                print(shlex.join(command))
            else:
                options.folder.mkdir(parents=True, exist_ok=True)
                failed |= not run(command, options.folder / f"{section}-{number}.txt")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
