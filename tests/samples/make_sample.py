"""Lets one release write its sample. ``scripts/make-samples`` runs this in isolation.

python make_sample.py RELEASE PACKAGE
"""

import subprocess
import sys
import time
from pathlib import Path

from sample_hosts import (
    DISKS,
    INIT,
    PLAIN_ETCD,
    ROOT,
    SHM,
    TAKE_OVER,
    TENANTS,
    SampleHost,
    archive_of,
    has,
    prepare,
    start_plain_etcd,
    stop,
)

from p2pkv.testing.waiting import wait_for

WITH_VOTER_LISTS = "0.6"
"""Only a cluster of over 16 nodes has them."""
PARAMETERS = {"cluster": "sample", "bucket_count": 8, "replication_factor": 1}


def settings_of(host, release, has_disk):
    settings = {"node_id": host.name, "host": host.name, "memory_limit_bytes": "8MiB"}
    if has_disk:
        settings |= {"disk_path": host.folder / "disk0", "disk_limit": "16MiB"}
        settings |= {"disk_writes_per_day": 0}
    return settings | ({"on_stop": "keep"} if has(release, TENANTS) else {})


def start_by_hand(hosts, release):
    for host in hosts:
        # Without kept memory, only a disk holds values.
        has_disk = has(release, DISKS) and (host is hosts[0] or not has(release, TENANTS))
        place = {"bind": host.address, "control_port": 7400, "etcd__endpoints": PLAIN_ETCD}
        host.configure(**PARAMETERS, **place, **settings_of(host, release, has_disk))
        if has(release, TENANTS):
            if host is hosts[0]:
                host.run("keys", "new", host.key)
            host.configure(key_file=hosts[0].key)
        host.start()


def install(hosts, release):
    for host in hosts:
        settings = settings_of(host, release, host is hosts[0]) | {"control_port": 7400}
        settings |= PARAMETERS if host is hosts[0] else {}
        variables = {f"P2PKV_{name.upper()}": str(value) for name, value in settings.items()}
        command = ["init"] if host is hosts[0] else ["join", hosts[0].folder / "ticket"]
        host.run(*command, f"--address={host.address}", **variables)


def wait_until_settled(host):
    def is_still():
        before = host.administer("ring", "show", "--json")
        time.sleep(8)  # The planner waits for a while after each join.
        return "host2" in before and before == host.administer("ring", "show", "--json")

    wait_for(is_still, "the buckets are distributed", 300)


def put(host, owner, key_file="", *options):
    program = [str(Path(__file__).with_name("sample_values.py"))]
    variables = {"P2PKV_KEY_FILE": str(key_file)} if key_file else {}
    host.run(host.seed, owner, *options, program=program, **variables)


def add_tenants(host):
    def tenants(*arguments):
        host.administer("tenants", *arguments)

    shares = "--memory-min=20%", "--memory-max=70%", "--disk-min=10%", "--disk-max=90%"
    files = f"--out={ROOT}/team.key", f"--read-only-out={ROOT}/team-read.key"
    tenants("add", "team", *shares, "--trusted", *files)
    tenants("set", "team", "--no-trusted")
    tenants("add", "rotated", "--trusted", f"--out={ROOT}/rotated-retired.key")
    tenants("rotate", "rotated", f"--out={ROOT}/rotated.key")
    tenants("rotate", "rotated", "--retire")
    tenants("add", "removed", f"--out={ROOT}/removed.key")
    put(host, "removed", ROOT / "removed.key")
    tenants("remove", "removed", "--yes")
    for owner in ("team", "rotated"):
        put(host, owner, ROOT / f"{owner}.key")


def reshape_disk(host, release):
    """Resizing leads to disk format 2, and another drive to format 3. Odd releases do neither."""
    if release in ("0.3", "0.4", "0.8"):
        changes = {"disk_limit": "24MiB"}
    elif release in ("0.6", "0.10"):
        changes = {"disk_path": f"{host.folder}/disk0,{host.folder}/disk1", "disk_limit": "32MiB"}
    else:
        return
    stop([host])
    host.configure(**changes)
    host.start()


def pack(release):
    # The first host's values must come from its disk.
    kept = list(SHM.glob("p2pkv-host2@*.kept"))
    for log in ROOT.rglob("*.wal"):  # etcd preallocates 64 MB.
        log.write_bytes(log.read_bytes().rstrip(b"\0") + bytes(4096))

    options = "--sparse", "--numeric-owner", "--exclude=p2pkv-background/*", "--exclude=*.tmp"
    names = [path.name for path in (ROOT, *kept)]
    subprocess.run(["tar", "-cJf", archive_of(release), *options, "-C", SHM, *names], check=True)


def main(release, package):
    prepare()
    ROOT.mkdir()
    first, second = hosts = [SampleHost(number, package) for number in (1, 2)]
    etcd = None if has(release, INIT) else start_plain_etcd()
    (start_by_hand if etcd else install)(hosts, release)
    wait_until_settled(first)
    key = first.key if has(release, TENANTS) else ""
    if has(release, DISKS):
        put(first, "cluster", key, "--fill")
        if has(release, TENANTS):
            add_tenants(first)
        put(first, "cluster", key)
        reshape_disk(first, release)
    if has(release, TAKE_OVER):
        second.run("init", "--take-over")
    voters = [SampleHost(n, package) for n in range(3, 19)] if release == WITH_VOTER_LISTS else []
    for voter in voters:
        voter.folder = SHM / voter.name
        voter.settings = voter.folder / "p2pkv.env"
        shared = {n[6:]: v for n, v in second.variables.items() if n.startswith("P2PKV_ETCD")}
        own = {"node_id": voter.name, "bind": voter.address, "weight": 0, "key_file": key}
        voter.configure(**PARAMETERS, **shared, **own, memory_limit_bytes="4MiB")
        voter.start()
    wait_until_settled(second)
    stop(hosts + voters)
    stop(hosts, "p2pkv-etcd")
    if etcd:
        etcd.terminate()
        etcd.wait()
    pack(release)


if __name__ == "__main__":
    main(*sys.argv[1:])
