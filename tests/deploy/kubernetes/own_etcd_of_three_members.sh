# The manual's steps change one member of etcd to three, which never share a host, and replace one that
# has lost its volume. No node restarts, and no value is lost.
hosts=3
source tests/deploy/in_kube.sh

hosts_with_a_member() { kubectl get pods -l $members -o wide | grep -o 'host[0-9]' | sort -u | wc -l; }

install_chart
start_client client host1
within 180 settled
values fill 100
processes=$(node_processes)
says 'differs from what the running etcd has' upgrade --set etcd.members=3

mkdir -p "$LAB/operator"
echo '{memoryGiB: 1, cpu: 100m, etcd: {members: 3}}' >"$LAB/operator/my-values.yaml"
kubectl cordon -l 'kubernetes.io/hostname notin (host1, host2)' >/dev/null
manual etcd-recovery.md 'kubectl delete pvc -l'
within 300 etcd_ready 2
expect "members without a host" "$(kubectl get pods -l $members | grep -c Pending)" = 1
kubectl uncordon host3 >/dev/null
within 300 etcd_ready 3
expect "hosts with a member" "$(hosts_with_a_member)" = 3

start_traffic 100
host=$(kubectl get pod p2pkv-etcd-2 -o jsonpath='{.spec.nodeName}')
on-host "$host" sh -c 'rm -rf /var/lib/volumes/data3-p2pkv-etcd-2-*/etcd'
kubectl delete pod p2pkv-etcd-2 >/dev/null
within 300 says 'Error|CrashLoop' kubectl get pod p2pkv-etcd-2
manual etcd-recovery.md 'member remove'
expect "members that have started" "$(kubectl exec p2pkv-etcd-2 -- etcdctl member list | grep -c ', started')" = 3

# The new member has to count, since the majority now needs it.
kubectl cordon -l kubernetes.io/hostname >/dev/null
kubectl delete pod p2pkv-etcd-0 >/dev/null
within 120 in_node p2pkv tenants add team --out /dev/shm/team.key
stop_traffic
expect "values" "$(values count 100)" = 100
[[ $(node_processes) = "$processes" ]] || fail "a node was restarted"
