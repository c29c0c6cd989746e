# The chart's etcd runs in a restricted namespace. Its data and the secrets outlast the release, and an
# install that would leave its volume unused is refused.
source tests/deploy/in_kube.sh

kubectl label namespace default pod-security.kubernetes.io/enforce=restricted >/dev/null
chosen=sharedMemory=pod,drainSeconds=5
install_chart --set $chosen
in_node p2pkv tenants add team --out /dev/shm/team.key >/dev/null
token=$(in_node cat /etc/p2pkv/token)

helm uninstall p2pkv >/dev/null
within 300 no_pods
says 'etcd would start empty' helm install p2pkv deploy/helm/p2pkv --set $chosen,etcd.members=3
install_chart --set $chosen
says team in_node p2pkv tenants list
[[ $(in_node cat /etc/p2pkv/token) = "$token" ]]
