# The second of two hosts keeps its blocks when the first is lost, and takes over at the operator's
# word. The first comes back cut off, and joins once it reaches the other, with the write-once
# values on its disk. Then etcd's host gets another address.
hosts=2
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
give_disks
make_cluster --bucket-count 128
values fill 100
host=host2
here=$(keys_here 100 | wc -w)
node=$(property MainPID)
power-off host1
refused 'only 1 of 2 nodes respond' p2pkv init --take-over  # By its end, the node is fenced.
p2pkv init --take-over --yes >/dev/null
expect "values of the second host" "$(values count 100)" = "$here"
expect "its node" "$(property MainPID)" = "$node"

on ip route add blackhole 10.77.0.11
power-on host1
host=host1 within 300 on systemctl is-active p2pkv
on ip route delete blackhole 10.77.0.11
within 180 all_serve
expect "values on the former first host" "$(host=host1 values count 100)" = 100
reboot_all
expect "values after a reboot of both" "$(values count 100)" = 100

on sh -ec 'systemctl stop p2pkv; ip address flush dev eth0; ip address add 10.77.0.42/24 dev eth0'
says 10.77.0.42:7479 p2pkv init
within 180 all_serve
expect "values after a change of address" "$(host=host1 values count 100)" = 100
