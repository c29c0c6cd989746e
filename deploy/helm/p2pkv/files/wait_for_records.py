"""Waits until the nodes have written all records back into an empty etcd. It runs in a node's pod,
whose image may be that of p2pkv 0.4.
"""

import sys
import time

from p2pkv.commands.output import Failure
from p2pkv.commands.survey import observe
from p2pkv.config import ClientConfig, load
from p2pkv.errors import P2PKVError

WAIT_S = 240


def is_filled(view):
    """Returns True if the holders of each bucket have accepted the record that was written back."""
    if view is None or view.meta is None or not view.history.mark:
        return False
    accepted = [found for found in view.buckets.values() if found.record.epoch > view.history.base]
    return len(accepted) == view.meta.bucket_count


def main():
    config, end = load(ClientConfig, {}), time.monotonic() + WAIT_S
    while time.monotonic() < end:
        try:
            if is_filled(observe(config).view):
                return
        except (Failure, P2PKVError) as error:  # An empty etcd has no such cluster.
            print(error)
        time.sleep(2)
    sys.exit("the nodes have not written their records back; ask `p2pkv status` why")


main()
