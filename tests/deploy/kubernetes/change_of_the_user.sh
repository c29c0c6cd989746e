# After a change of the chart's `user`, restarts keep the new values, and `status` reports the former
# user's memory until that is freed.
source tests/deploy/in_kube.sh
in_client() { kubectl exec -i daemonset/p2pkv -- "$@"; }
install
values fill 200
upgrade --set user=1000
rolled_out
values fill 200
restart_pod_on host1
expect "values after a restart" "$(values count 200)" = 200
within 120 says 'memory --free' in_client p2pkv status
free_memory
expect "files of the former user" "$(on-host host1 find /dev/shm -uid 10001 -size +1M | wc -l)" = 0
within 120 not says 'memory --free' in_client p2pkv status
expect "values after freeing" "$(values count 200)" = 200
