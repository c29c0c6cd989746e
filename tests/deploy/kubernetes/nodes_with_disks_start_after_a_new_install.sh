# With a disk and otherwise the default values, the nodes start after `helm uninstall` and the same install.
source tests/deploy/in_kube.sh

chosen=memoryGiB=1,cpu=100m,disk.paths={/var/lib/volumes/disk},disk.limitGiB=1

on-host host1 install -d -o 10001 /var/lib/volumes/disk
install_chart --set "$chosen"
kubectl exec daemonset/p2pkv -- p2pkv put greeting hello >/dev/null
helm uninstall p2pkv >/dev/null
within 300 no_pods
helm install p2pkv deploy/helm/p2pkv --set "$chosen" >/dev/null
within 150 all_ready
echo "   the node is ready"
