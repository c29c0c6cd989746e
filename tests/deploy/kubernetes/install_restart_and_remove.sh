# A client shares the node's memory, a restart keeps it, and the steps for removing a cluster free it.
source tests/deploy/in_kube.sh
install
kubectl apply -f deploy/kubernetes/client.yaml >/dev/null
within 180 says 'Completed|Error' kubectl get pod p2pkv-doctor
says Completed kubectl get pod p2pkv-doctor || fail "$(kubectl logs p2pkv-doctor)"

kubectl port-forward daemonset/p2pkv 7405 >/dev/null &
token=$(kubectl get secret p2pkv-key -o jsonpath='{.data.token}' | base64 -d)
within 60 curl -fsm 10 --noproxy '*' -u ":$token" http://127.0.0.1:7405/

start_client client host1
values fill 200
start_traffic 200
within 60 in_client grep -q /dev/shm/p2pkv "/proc/$(head -n 1 "$LAB/traffic")/maps"
stop_traffic
restart_pod_on host1
expect "values after a restart" "$(values count 200)" = 200

helm uninstall p2pkv >/dev/null
within 180 no_pod_on host1
expect "MiB kept" "$(shm_mib host1)" -ge 50
free_memory
expect "MiB after freeing" "$(shm_mib host1)" -le 1
