# With the manual's steps, a `restricted` namespace admits the nodes, the client and the engine, and
# a deleted pod hands its only copies over.
hosts=2
source tests/deploy/in_kube.sh
own_memory='s|hostPath: {path: /dev/shm.*|emptyDir: {medium: Memory}|'
kubectl label namespace default pod-security.kubernetes.io/{enforce,warn}=restricted >/dev/null
install_chart --set sharedMemory=pod
sed "$own_memory" deploy/kubernetes/engine.yaml |
    kubectl apply --dry-run=server --warnings-as-errors -f - >/dev/null
start_client client host1 "$own_memory"
within 300 settled
values fill 200
restart_pod_on host2
expect "values" "$(values count 200)" = 200
