# A cluster whose etcd is that of chart 0.4 upgrades where there is no storage class, and keeps its
# tenants, disks and memory. The new chart also runs the image of 0.4.
source tests/deploy/previous_etcd.sh

no_default_class
load_releases 0.4.0 0.5.0
prepare_hosts
chart=$chart_0_4 install_chart -f "$my_values"
fill_cluster
says 'in one step' upgrade
expect "generations after the refused upgrade" "$(generations)" = "1 1"

manual ../CHANGELOG.md 'kubectl delete statefulset p2pkv-etcd --cascade'
says 'etcd has no volume' helm get notes p2pkv
kubectl delete pod p2pkv-etcd-0 >/dev/null
records_are_back
check_cluster

upgrade --set image.tag=0.4.0
rolled_out
expect "values under the image of 0.4" "$(values count 100)" = 100
