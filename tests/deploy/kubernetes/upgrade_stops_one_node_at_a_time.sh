# An upgrade under traffic stops one node at a time, also if the nodes have just become ready. While
# etcd is away, it halts at its first pod. It is refused while several nodes run without being ready.
hosts=3
source tests/deploy/in_kube.sh

two_started() { says 'true.*true' kubectl get pods -l $nodes -o jsonpath='{..started}'; }

install --set minReadySeconds=600
start_client client host1
within 180 settled
values fill 300
kubectl get daemonset p2pkv --watch -o jsonpath='{.status.numberReady}{"\n"}' >"$LAB/ready" &
start_traffic 300
upgrade --set config.network_bytes_per_s=12.5e9
rolled_out
stop_traffic
within 180 settled

kill -STOP "$(cat "$LAB/etcd.pid")"
upgrade --set config.network_bytes_per_s=25e9,minReadySeconds=0
sleep 45  # The other nodes are stalled by now, and have failed many probes.
kill -CONT "$(cat "$LAB/etcd.pid")"
rolled_out
expect "fewest ready nodes" "$(sort -n "$LAB/ready" | head -n 1)" = 2
expect "values" "$(values count 300)" = 300

kubectl patch daemonset p2pkv -p '{"spec": {"template": {"spec": {"containers":
    [{"name": "node", "readinessProbe": {"httpGet": {"path": "/never"}}}]}}}}' >/dev/null
kubectl delete pods -l $nodes >/dev/null
within 300 two_started
says 'would stop them together' upgrade
