# A node waits for a host with the resource that it asks for. `lockMemory` gives it the capability
# IPC_LOCK, which is effective only for root.
source tests/deploy/in_kube.sh

ipc_lock=0000000000004000
capabilities() { in_node sed -n 's/^CapEff:\t//p' /proc/self/status; }

helm install p2pkv deploy/helm/p2pkv --set memoryGiB=1,cpu=100m,sharedMemory=pod,drainSeconds=5 \
    --set lockMemory=true,resources.limits.rdma/adapter=1 >/dev/null
within 120 says 'Insufficient rdma/adapter' kubectl get events
kubectl patch node host1 --subresource=status -p '{"status": {"capacity": {"rdma/adapter": "1"}}}' >/dev/null
within 300 all_ready
expect "capabilities of another user" "$(capabilities)" != $ipc_lock
upgrade --set user=0
rolled_out
expect "capabilities of root" "$(capabilities)" = $ipc_lock
