"""The systemd unit templates. A test keeps the files in deploy/systemd equal to them."""

NODE = """\
[Unit]
Description=p2pkv node
Wants=network-online.target
# Units stop in the reverse order, and a node that stops needs both.
After=network-online.target etcd.service
After=local-fs.target remote-fs.target
# Those targets do not wait for `nofail` mounts, so a disk tier needs p2pkv-drives.target.
RequiresMountsFor=/etc/p2pkv /var/lib/p2pkv
# A node that finds no etcd ends: try again for as long as that lasts.
StartLimitIntervalSec=0

[Service]
# `systemctl start` returns when the node serves. A node that is busy starting asks for more time.
Type=notify
# The engines' user, or they cannot share its memory. Make it a system user: when another logs out,
# logind removes its files from /dev/shm.
User=inference
EnvironmentFile=/etc/p2pkv/p2pkv.env
ExecStart=/opt/p2pkv/bin/p2pkv node
# /var/lib/p2pkv, where a disk tier notes that its drive has failed.
StateDirectory=p2pkv
Environment=XDG_STATE_HOME=/var/lib
Restart=on-failure
RestartSec=5
# A node whose event loop hangs for this long is replaced, and loses the values in its memory.
WatchdogSec=40
# The default, SIGABRT, would first write a core dump, which takes long and can contain the key.
WatchdogSignal=SIGKILL
# This is longer than drain_timeout_s, which limits what a node does after SIGTERM.
TimeoutStopSec=330
LimitNOFILE=65536
LimitMEMLOCK=infinity
# The cache makes the node the OOM killer's first choice, although its death frees none of that.
OOMScoreAdjust=-900
MemorySwapMax=0
Slice=system-p2pkv.slice
# The kept memory in /dev/shm must outlive the process. DynamicUser would remove it too.
RemoveIPC=no

# Not PrivateDevices, which hides RDMA, nor LoadCredential, with which a new key needs a restart.
CapabilityBoundingSet=
NoNewPrivileges=yes
PrivateTmp=yes
ProtectControlGroups=yes
ProtectHome=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
# With `strict`, each folder of a disk tier would have to be named here too.
ProtectSystem=full
RestrictNamespaces=yes
RestrictSUIDSGID=yes

[Install]
WantedBy=multi-user.target
"""

FORMER_NODES = (
    "805a6946fab925130aefdf00774d0e3e774f671aecc87433eacc7a5a42a1ba0b",
    "8ba00691d3eba3534411ecfdf07d225a7f45cee84178ff38d2ce6ae942916cab",
    "3c8013316c1a903f91c51c47ed73f461d35b2866f01ac5427e77b9f9115b29b6",
)
"""The SHA-256 digests of the NODE unit in earlier releases. An installed unit with one of these
digests has not been edited, so it is safe to replace."""

SLICE = """\
# Shared memory stays charged to the cgroup that first took it. A restart removes the service's
# cgroup, so only the limits of this slice go on applying to the memory that the node has kept.
[Unit]
Description=p2pkv node and the memory that it keeps

[Slice]
MemorySwapMax=0
"""

# Host-specific settings go into this drop-in, so that an upgrade can replace the main unit.
NODE_ON_THIS_HOST = """\
[Unit]
After=p2pkv-etcd.service

[Service]
User={user}
# Only this group can read the key of etcd's certificate, and the engines are not in it.
SupplementaryGroups={etcd_account}
ExecStart=
ExecStart={command}
TimeoutStopSec={stop_s}
ProtectHome=read-only
"""

_DRIVES_TARGET = """\
# A node that required its mounts itself would stop when a drive vanishes, and systemd would not
# retry a start that a failed mount has cancelled. So this target requires them in its place.
[Unit]
Description=drives of the p2pkv node
# The directories of disk_path, without symbolic links. `p2pkv init` rewrites this file.
RequiresMountsFor={paths}
Before=p2pkv.service
# It stops with the node, so that each start checks the mounts again.
PartOf=p2pkv.service
"""

_NODE_WITH_DRIVES = """\
# Each start of the node tries to mount its drives. `p2pkv init` rewrites this file.
[Unit]
Wants=p2pkv-drives.target

[Service]
# The node itself notices a missing drive only if it has recorded the mount at an earlier start.
ExecStartPre=+/bin/sh -c 'systemctl --quiet is-active p2pkv-drives.target || { \\
    echo "a drive is not mounted: see systemctl list-dependencies p2pkv-drives.target"; \\
    exit 1; }'
"""

ETCD = """\
[Unit]
Description=etcd of the p2pkv cluster
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=notify
User={etcd_account}
EnvironmentFile=/etc/p2pkv/etcd.env
ExecStart={command}
StateDirectory=p2pkv-etcd
StateDirectoryMode=0700
Restart=on-failure
RestartSec=5
LimitNOFILE=65536
CapabilityBoundingSet=
NoNewPrivileges=yes
PrivateTmp=yes
ProtectHome=read-only
ProtectSystem=strict

[Install]
WantedBy=multi-user.target
"""
