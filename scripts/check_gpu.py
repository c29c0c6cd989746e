#!/usr/bin/env python3
"""Runs ``p2pkv doctor --gpu``, which checks and times this host's GPUs."""

from __future__ import annotations

import argparse
import sys

from p2pkv.cli import app


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, epilog="All other options are those of `p2pkv doctor`."
    )
    parser.add_argument("--fake", action="store_true", help="the same as --stand-in")
    parser.add_argument("--largest", type=int, default=0, help="bytes of the largest transfer")
    options, others = parser.parse_known_args(arguments)
    if options.fake:
        others.append("--stand-in")
    if options.largest:
        others.append(f"--largest={options.largest}")
    try:
        app(["doctor", "--gpu", *others], prog_name="p2pkv")
    except SystemExit as end:
        return int(end.code or 0)
    return 0


if __name__ == "__main__":
    sys.exit(main())
