# The steps for removing a cluster give back the host's memory, also where the node was killed.
source tests/deploy/in_kube.sh
install --set drainSeconds=1
start_client client host1
values fill 200
on-host host1 kill -STOP "$(node_pid host1)"
helm uninstall p2pkv >/dev/null
within 180 no_pod_on host1  # The kubelet kills the node when its grace period is over.
expect "MiB left behind" "$(shm_mib host1)" -ge 50
free_memory
expect "MiB after freeing" "$(shm_mib host1)" -le 1
