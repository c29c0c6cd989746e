# The Secret for the chart's etcd is made anew over kept volumes, as after a leak: the nodes start again.
source tests/deploy/in_kube.sh

class=$(kubectl get storageclass -o jsonpath='{..metadata.name}')
chosen=memoryGiB=1,cpu=100m,sharedMemory=pod,drainSeconds=5,etcd.storageClass=$class

install_chart --set "$chosen"
helm uninstall p2pkv >/dev/null
within 300 no_pods
kubectl delete secret p2pkv-etcd >/dev/null
helm install p2pkv deploy/helm/p2pkv --set "$chosen" >/dev/null
within 150 all_ready
echo "   the node is ready"
