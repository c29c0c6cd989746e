# Without a default storage class, the chart installs with a warning. A class that comes later changes
# nothing, and an upgrade of all pods' labels leaves etcd its data.
source tests/deploy/in_kube.sh
in_client() { in_node "$@"; }

no_default_class
install_chart
says 'WARNING: etcd has no volume' helm get notes p2pkv
says 'needs volumes' helm install other deploy/helm/p2pkv --set etcd.members=3
values fill 100

kubectl annotate storageclass lab storageclass.kubernetes.io/is-default-class=true >/dev/null
upgrade --set podLabels.team=cache
rolled_out
says 'No resources' kubectl get pvc
expect "values" "$(values count 100)" = 100
