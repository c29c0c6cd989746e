# The chart installs without an etcd or a key, and its etcd requires a certificate. Under traffic, a
# restart of etcd fails no call, and the loss of its volume keeps the values. An upgrade keeps the secrets.
hosts=2
source tests/deploy/in_kube.sh

secrets() { kubectl get secret p2pkv-key p2pkv-etcd -o jsonpath='{.items[*].data}' | sha256sum; }

install_chart
within 300 etcd_ready 1
not says WARNING helm get notes p2pkv
says /p2pkv/prod/meta kubectl exec p2pkv-etcd-0 -- etcdctl get --keys-only /p2pkv/prod/meta
not etcd_without_certificate http
not etcd_without_certificate https
says 'not found' kubectl exec p2pkv-etcd-0 -- sh -c true
made=$(secrets)
[[ $(in_node p2pkv keys token /etc/p2pkv/key) = "$(in_node cat /etc/p2pkv/token)" ]]
start_client client host1
within 180 settled
in_client p2pkv doctor >"$LAB/doctor" 2>&1 || fail "$(cat "$LAB/doctor")"
values fill 300
processes=$(node_processes)

start_traffic 300
kubectl delete pod p2pkv-etcd-0 >/dev/null
within 300 etcd_ready 1
within 300 in_node p2pkv status
stop_traffic

start_traffic 300
kubectl delete pvc/data1-p2pkv-etcd-0 pod/p2pkv-etcd-0 --wait=false >/dev/null
records_are_back
stop_traffic 1
expect "values after the loss of the volume" "$(values count 300)" = 300
[[ $(node_processes) = "$processes" ]] || fail "a node was restarted"

start_traffic 300
helm upgrade p2pkv deploy/helm/p2pkv --set memoryGiB=1,cpu=100m,config.network_bytes_per_s=12.5e9 >/dev/null
rolled_out
stop_traffic 2  # With one copy, a call may fail while its node restarts.
[[ $(secrets) = "$made" ]] || fail "the upgrade has changed the secrets"
expect "values after an upgrade" "$(values count 300)" = 300
