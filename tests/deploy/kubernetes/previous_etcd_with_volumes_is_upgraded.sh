# A cluster whose etcd is that of chart 0.4, with volumes, upgrades to three members under traffic.
# It keeps its tenants, disks and memory. Each upgrade that skips a step is refused, and changes nothing.
hosts=3
source tests/deploy/previous_etcd.sh

refused() {  # PATTERN HELM-ARGUMENTS...
    local before
    before=$(generations)
    says "$1" upgrade "${@:2}" || fail "no refusal with '$1' for: ${*:2}"
    [[ $(generations) = "$before" ]] || fail "the refused upgrade has changed something"
}

load_releases 0.4.0 0.5.0
prepare_hosts
chart=$chart_0_4 install_chart -f "$my_values" --set etcd.storageClass=lab
fill_cluster
processes=$(node_processes)
start_traffic 100

refused 'in one step'
refused 'in one step' --set etcd.upgradeStep=1
kubectl delete statefulset p2pkv-etcd --cascade=orphan >/dev/null
refused 'two clusters' --set etcd.upgradeStep=1
kubectl delete pods -l $members >/dev/null
refused 'must be 1'
refused 'must be 1' --set etcd.upgradeStep=2
upgrade --set etcd.upgradeStep=1,etcd.members=3,etcd.image=etcd:wrong
refused 'must be 2' --set etcd.upgradeStep=0
refused p2pkv-etcd-filled --set etcd.upgradeStep=2 --timeout=15s
[[ $(node_processes) = "$processes" ]] || fail "a node was restarted"

# The manual takes the values from the release, so this removes the wrong image from them.
helm upgrade p2pkv deploy/helm/p2pkv -f "$my_values" \
    --set etcd.storageClass=lab,etcd.members=3,etcd.upgradeStep=1 >/dev/null
manual ../CHANGELOG.md 'kubectl delete statefulset p2pkv-etcd --cascade'
kubectl rollout status statefulset/p2pkv-etcd --timeout=300s >/dev/null
stop_traffic 4  # With one copy, a call may fail while the records return, and while its node restarts.
check_cluster
