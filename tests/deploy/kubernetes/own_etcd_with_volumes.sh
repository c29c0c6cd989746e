# The chart's etcd runs in a restricted namespace. With volumes, its data and the secrets outlast the release.
source tests/deploy/in_kube.sh

in_node() { kubectl exec daemonset/p2pkv -- "$@"; }
no_pods() { [[ -z $(kubectl get pods -o name) ]]; }

kubectl label namespace default pod-security.kubernetes.io/enforce=restricted >/dev/null
chosen=sharedMemory=pod,drainSeconds=5,etcd.storageClass=$(kubectl get storageclass -o jsonpath='{..metadata.name}')
install_chart --set "$chosen"
within 300 etcd_whole
in_node p2pkv tenants add team --out /dev/shm/team.key >/dev/null
token=$(in_node cat /etc/p2pkv/token)

helm uninstall p2pkv >/dev/null
within 300 no_pods
install_chart --set "$chosen"
says team in_node p2pkv tenants list
[[ $(in_node cat /etc/p2pkv/token) = "$token" ]]
