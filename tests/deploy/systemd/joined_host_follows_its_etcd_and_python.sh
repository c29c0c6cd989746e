# A second run takes another etcd and another Python. With a damaged etcd, it stops no node.
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
make_cluster
values fill 100

on sh -c 'install -D "$(command -v etcd)" /opt/other/etcd; cp -a /opt/p2pkv /opt/other/p2pkv'
in_shell P2PKV_ETCD=/opt/other/etcd /opt/other/p2pkv/bin/python -m p2pkv init --memory 320MiB >/dev/null
says /opt/other/etcd on ps -o args= "$(on systemctl show -P MainPID p2pkv-etcd)"
says /opt/other/p2pkv/bin/python on ps -o args= "$(property MainPID)"
expect "values under the new programs" "$(values count 100)" = 100

node=$(property MainPID)
on systemctl stop p2pkv-etcd
on sh -c 'find /var/lib -path "*p2pkv*/member/snap/db" -exec shred -n 1 {} +'
refused 'nothing was changed.*--take-over' p2pkv init --memory 256MiB
expect "the node's process" "$(property MainPID)" = "$node"
p2pkv init --take-over >/dev/null
expect "values with a new etcd" "$(values count 100)" = 100
