# A host with the drop-in of release 0.9 is upgraded. Its node retries a mount that fails at boot, and
# erases nothing, even without a mount record. It keeps serving from memory when the drive vanishes.
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh

# The lab has no block devices, so a service stands in for the device that a mount is bound to.
on sh -ec 'cd /etc/systemd/system; mkdir /srv/drive; mkdir -m 777 /mnt/disk; touch /srv/plugged
    printf "%s\n" [Unit] DefaultDependencies=no [Service] Type=oneshot RemainAfterExit=yes \
        "ExecStart=test -e /srv/plugged" >drive.service
    printf "%s\n" [Unit] BindsTo=drive.service After=drive.service [Mount] What=/srv/drive \
        Where=/mnt/disk Options=bind,nofail LazyUnmount=yes >mnt-disk.mount
    systemctl start mnt-disk.mount'
give_disks
make_cluster
values fill 100

on rm -f /etc/systemd/system/p2pkv{-drives.target,.service.d/drives.conf}
on sed -i '1a # The drives of disk_path. `p2pkv init` rewrites the next line.\nRequiresMountsFor="/mnt/disk"' \
    /etc/systemd/system/p2pkv.service.d/host.conf
on systemctl daemon-reload
says mnt-disk.mount property Requires
on systemctl stop p2pkv
p2pkv init >/dev/null

has_retried() { (($(property NRestarts) >= 2)); }
on sh -c 'rm /srv/plugged /var/lib/p2pkv/disks/*.mount' # Release 0.8 kept no such records.
reboot_host
within 120 has_retried
says "a drive is not mounted" journal
expect "files below the mount point" "$(on ls -A /mnt/disk)" = ""
on touch /srv/plugged
within 180 all_serve
expect "values after the late mount" "$(values count 100)" = 100

on systemctl restart p2pkv
pid=$(property MainPID)
on rm /srv/plugged
on systemctl stop drive.service
within 400 not on mountpoint /mnt/disk
expect "the node's state" "$(property ActiveState)" = active
expect "values without the drive" "$(values count 100)" = 100
expect "the node's process" "$(property MainPID)" = "$pid"

p2pkv leave --force >/dev/null
expect "units that remain" "$(on find /etc/systemd -name '*p2pkv*')" = ""
