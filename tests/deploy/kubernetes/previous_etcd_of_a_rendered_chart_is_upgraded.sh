# A cluster that was rendered from chart 0.4 upgrades with the manual's steps for that. Its etcd
# gets a volume, and it keeps its tenants, disks and memory.
hosts=2
source tests/deploy/previous_etcd.sh

load_releases 0.4.0 0.5.0
prepare_hosts
echo 'generateSecrets: false' >>"$my_values"
create_key
kubectl create secret generic p2pkv-etcd --from-literal=password=one --from-literal=rootPassword=two >/dev/null
helm template p2pkv "$chart_0_4" -f "$my_values" | kubectl apply -f - >/dev/null
within 600 all_ready
fill_cluster

manual kubernetes.md 'openssl req'
manual ../CHANGELOG.md 'helm template p2pkv'
kubectl rollout status statefulset/p2pkv-etcd --timeout=300s >/dev/null
says Bound kubectl get pvc data1-p2pkv-etcd-0
check_cluster
