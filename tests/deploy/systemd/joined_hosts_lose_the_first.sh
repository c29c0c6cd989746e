# The first of three hosts is lost, and one command moves etcd. With two copies, no block is lost.
# The host comes back with its etcd and its disk, joins by itself, and serves nothing that was deleted.
hosts=3
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
give_disks
make_cluster --replicas 2 --bucket-count 128
values fill 100
nodes=$(for host in host2 host3; do property MainPID; done)
power-off host1
host=host2
refused 'pass --force' p2pkv leave
p2pkv init --take-over >/dev/null
expect "values" "$(host=host3 values count 100)" = 100
[[ $(for host in host2 host3; do property MainPID; done) == "$nodes" ]] || fail "a node has restarted"
in_client python -c 'import p2pkv; p2pkv.Client(timeout=30).batch_delete([f"v{n}" for n in range(50)])'

power-on host1
host=host1
within 300 on systemctl is-active p2pkv
expect "values on the former first host" "$(values count 100)" = 50
within 180 all_serve
p2pkv init >/dev/null
not on systemctl -q is-active p2pkv-etcd
says 10.77.0.12:7479 p2pkv init
