"""Waits until the nodes have written all records back into an empty etcd.

The arguments name nodes that have died with the former etcd. The other nodes keep their write-once
values only if these are forgotten within ``reset_after_s``, which is too short for a person.

This runs in a node's pod, whose image may be that of p2pkv 0.4.
"""

import sys
import time

from p2pkv.commands.output import Failure
from p2pkv.commands.survey import change, read_view
from p2pkv.config import ClientConfig, load
from p2pkv.errors import P2PKVError

WAIT_S = 240


def is_filled(view):
    """Returns True if each bucket is served again since its record was written back."""
    accepted = [found for found in view.buckets.values() if found.record.epoch > view.history.base]
    return len(accepted) == view.meta.bucket_count


def forget(config, node):
    change(config, lambda authority: authority.forget(node))
    print(f"{node} is forgotten", flush=True)


def main(dead):
    config, end = load(ClientConfig, {}), time.monotonic() + WAIT_S
    while time.monotonic() < end:
        try:
            # Only etcd itself can tell, since the nodes still remember the former one's records.
            view = read_view(config)
            if view.history.mark:
                if is_filled(view):
                    break
                for node in sorted(dead & view.boots.keys()):
                    forget(config, node)
                    dead.remove(node)
        except (Failure, P2PKVError) as error:  # An empty etcd has no such cluster.
            print(f"waiting: {error}", flush=True)
        time.sleep(1)
    else:
        sys.exit("the nodes have not restored etcd's data; see `p2pkv status` for the cause")
    for node in sorted(dead):
        why = "no bucket waits for it" if node in view.boots else "the cluster had no such node"
        print(f"{node} was not forgotten, because {why}")
    print("the records are back")


main(set(sys.argv[1:]))
