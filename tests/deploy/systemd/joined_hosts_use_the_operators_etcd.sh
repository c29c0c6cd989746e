# With --etcd no etcd is started, the first host may leave first, and two copies survive --force.
# A node takes a disk from the environment as it joins, or from its edited settings later.
hosts=2
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
on_each_host add_user
within 120 on systemctl is-active etcd
init --etcd http://etcd-1:2379 --cluster prod --replicas 2 >/dev/null
not on systemctl cat p2pkv-etcd 2>/dev/null
ticket >"$LAB/ticket"
host=host2 refused 'already runs' init --etcd http://etcd-1:2379 --cluster prod
host=host2 on install -d -o inference /mnt/disk
host=host2 in_shell P2PKV_DISK_PATH=/mnt/disk P2PKV_DISK_LIMIT=512MiB \
    p2pkv join - --memory 256MiB --user inference <"$LAB/ticket" >/dev/null
within 180 settled
values fill 100
p2pkv leave --limit 0  # This interrupts the node, whose values all have a second copy.
nothing_remains
join <"$LAB/ticket" >/dev/null
within 180 settled
p2pkv leave
nothing_remains
expect "values after a drain" "$(host=host2 values count 100)" = 100

join <"$LAB/ticket" >/dev/null
within 180 settled
host=host2 p2pkv leave --force
expect "values after --force" "$(values count 100)" = 100
not says restarting in_client p2pkv status
add_disk inference
on systemctl restart p2pkv
