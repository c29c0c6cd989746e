# The host of the chart's only etcd dies with its volume and its node, first as one of three and then as
# one of two. After the manual's steps, the survivors have all second copies and the tenants, and no node
# or client has restarted. Both hosts then come back, and join without a second etcd.
hosts=3
source tests/deploy/in_kube.sh

as_team() { in_client env P2PKV_KEY_FILE=/dev/shm/team.key p2pkv "$@"; }
survivors() { node_processes --field-selector "spec.nodeName!=$HOST"; }
etcds_on() { on-host "$1" pgrep -cx etcd || true; }

lose_host_of_etcd() {
    HOST=$(kubectl get pod p2pkv-etcd-0 -o jsonpath='{.spec.nodeName}')
    processes=$(survivors)
    power-off "$HOST"
}

repair() {
    HOST=$HOST manual etcd-recovery.md 'kubectl delete node'
    grep -q "$HOST is forgotten" "$LAB/manual"
    expect "values without $HOST" "$(values count 100)" = 100
    expect "the tenant's value" "$(as_team get greeting)" = hello
    says team in_node p2pkv tenants list
    [[ $(survivors) = "$processes" ]] || fail "a node was restarted"
}

kubectl cordon host1 >/dev/null  # This keeps etcd away from the client's host.
install_chart --set config.replication_factor=2,config.rebuild_delay_s=5
start_client client host1
within 180 settled
in_node p2pkv tenants add team --out /dev/shm/team.key >/dev/null
as_team put greeting hello --write-once >/dev/null
values fill 100
start_traffic 100

lose_host_of_etcd
repair
within 300 settled

lose_host_of_etcd
within 120 says 'host1 is fenced' in_client p2pkv status
sleep 40  # A node that is fenced for longer than reset_after_s no longer trusts its records.
kubectl uncordon host1 >/dev/null
repair
within 120 in_client p2pkv get w0  # The reset has dropped this key, so the client writes again.

power-on host2
power-on host3
within 300 all_ready
within 300 settled
expect "nodes in the cluster" "$(in_node p2pkv status | grep -c '^host[1-3]@.* serving')" = 3
expect "etcds on the former hosts" "$(etcds_on host2) $(etcds_on host3)" = "0 0"
expect "values" "$(values count 100)" = 100
stop_traffic 20 2  # Writes time out until each repair, whose reset may drop the last one.
