#!/usr/bin/env python3
"""Runs ``p2pkv failover``, the fault harness that p2pkv/testing/README.md describes."""

from __future__ import annotations

from p2pkv.testing.failover_command import main

if __name__ == "__main__":
    main()
