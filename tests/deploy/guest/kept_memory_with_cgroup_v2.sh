# With cgroup v2 a restart keeps the values. Their memory then counts for all pods together and not
# for the new pod, until it is freed.
source tests/deploy/in_kube.sh
all_pods=/sys/fs/cgroup/kubepods.slice
shared_mib() { on-host host1 awk '$1 == "shmem" {print int($2 / 1048576)}' "$1/memory.stat"; }
node_pod() { dirname "/sys/fs/cgroup$(on-host host1 cut -d: -f3 "/proc/$(node_pid host1)/cgroup")"; }

expect "file system of the cgroups" "$(on-host host1 stat -fc %T /sys/fs/cgroup)" = cgroup2fs
# Emulated code runs tens of times slower, so the default timeouts would expire without any fault.
install --set config.etcd.attempt_timeout_s=30,config.etcd.total_timeout_s=120 \
    --set config.etcd.session_ttl_s=120,config.fence_after_s=300,config.reset_after_s=600
timeouts='{name: P2PKV_ETCD__ATTEMPT_TIMEOUT_S, value: "30"}, {name: P2PKV_ETCD__TOTAL_TIMEOUT_S, value: "120"}'
start_client client host1 "s/^      envFrom:/      env: [$timeouts]\n&/"
values fill 1200
start_traffic 1200
stop_traffic
first_pod=$(node_pod)
expect "MiB of the first pod" "$(shared_mib "$first_pod")" -ge 300

restart_pod_on host1
expect "values after a restart" "$(values count 1200)" = 1200
within 300 on-host host1 test ! -e "$first_pod"
expect "MiB of the second pod" "$(shared_mib "$(node_pod)")" -lt 100
expect "MiB of all burstable pods" "$(shared_mib $all_pods/kubepods-burstable.slice)" -ge 300
expect "MiB of all pods" "$(shared_mib $all_pods)" -ge 300

helm uninstall p2pkv >/dev/null
within 300 no_pod_on host1
expect "MiB of all pods without a node" "$(shared_mib $all_pods)" -ge 300
free_memory
expect "MiB of all pods after freeing" "$(shared_mib $all_pods)" -lt 10
