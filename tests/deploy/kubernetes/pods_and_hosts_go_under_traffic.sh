# With two copies, a deleted pod, the drain label and the removal of a host fail no call. A killed
# node and a host without power each fail at most the call in flight. No value is lost.
hosts=3
source tests/deploy/in_kube.sh
install
start_client client host1
within 300 settled
values fill 300

start_traffic 300
restart_pod_on host1
kubectl label node host2 p2pkv/drain= >/dev/null
within 300 no_pod_on host2
kubectl label node host2 p2pkv/drain- >/dev/null
within 300 all_ready
stop_traffic

start_traffic 300
on-host host1 kill -KILL "$(node_pid host1)"
within 300 says ^1 restarts_on host1
within 300 all_ready
within 300 settled
power-off host2
expect "values while a host is off" "$(values count 300)" = 300
power-on host2
within 300 says '^[1-9]' restarts_on host2
within 300 all_ready
within 300 settled
stop_traffic 2

start_traffic 300
kubectl exec daemonset/p2pkv -- p2pkv drain host3 >/dev/null
kubectl label node host3 p2pkv/drain= >/dev/null
within 300 no_pod_on host3
stop_traffic
expect "values" "$(values count 300)" = 300
expect "MiB on the removed host" "$(shm_mib host3)" -le 1
