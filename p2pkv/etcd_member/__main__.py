"""Runs a member of the Helm chart's etcd. ROOT_PASSWORD and NODES_PASSWORD give the passwords."""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
from pathlib import Path

from p2pkv.etcd_member.addresses import Address
from p2pkv.etcd_member.rules import SIZE
from p2pkv.etcd_member.supervisor import Supervisor
from p2pkv.etcd_server import find_etcd


def main() -> None:
    parser = argparse.ArgumentParser("python -m p2pkv.etcd_member", description=__doc__)
    parser.add_argument("hosts", nargs=SIZE, help="all members' names, in one order everywhere")
    parser.add_argument("--host", required=True, help="this member's name")
    parser.add_argument("--bind", required=True, help="this member's IP address")
    parser.add_argument("--data", required=True, type=Path, help="holds etcd's folder, `etcd`")
    given = parser.parse_args()
    if given.host not in given.hosts:
        parser.error(f"--host={given.host}: must be one of {', '.join(given.hosts)}")
    root, nodes = os.environ.get("ROOT_PASSWORD"), os.environ.get("NODES_PASSWORD")
    if not root or not nodes:
        parser.error("ROOT_PASSWORD and NODES_PASSWORD: both must be set and not empty")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s: %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    members, me = [Address(host) for host in given.hosts], given.hosts.index(given.host)
    Supervisor(find_etcd(), members, me, given.bind, given.data / "etcd", root, nodes).run()


if __name__ == "__main__":
    main()
