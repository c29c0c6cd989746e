# A cluster whose etcd is the previous chart's upgrades where there is no storage class, and keeps its
# tenants, disks and memory. The new chart also runs the previous image.
source tests/deploy/previous_etcd.sh

no_default_class
load_previous_image
prepare_hosts
chart=$previous_chart install_chart -f "$my_values"
fill_cluster
says 'in one step' upgrade
expect "generations after the refused upgrade" "$(generations)" = "1 1"

manual upgrading.md 'kubectl delete statefulset p2pkv-etcd --cascade'
says 'etcd has no volume' helm get notes p2pkv
kubectl delete pod p2pkv-etcd-0 >/dev/null
records_are_back
check_cluster

upgrade --set image.tag=previous
rolled_out
expect "values under the previous image" "$(values count 100)" = 100
