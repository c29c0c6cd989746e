# A release of the previous chart and image upgrades under traffic with the values that it has, and
# keeps its etcd, its key and its two copies. A change to the chart's etcd is refused.
hosts=3
source tests/deploy/in_kube.sh

key() { kubectl get secret p2pkv-key -o jsonpath='{.data}'; }
generation() { kubectl get daemonset p2pkv -o jsonpath='{.metadata.generation}'; }

load_releases "$LAB_PREVIOUS"
create_key
chart=$LAB_RELEASES/release-$LAB_PREVIOUS/deploy/helm/p2pkv install_chart \
    --set "etcd.endpoints={http://etcd:2379},image.tag=$LAB_PREVIOUS" \
    --set config.replication_factor=2
before=$(key)
start_client client host1
within 180 settled
values fill 300

says 'two clusters' helm upgrade p2pkv deploy/helm/p2pkv --set memoryGiB=1
expect "generation after the refused upgrade" "$(generation)" = 1

kubectl get daemonset p2pkv --watch -o jsonpath='{.status.numberReady}{"\n"}' >"$LAB/ready" &
start_traffic 300
upgrade  # This has the new chart with the old image, and none of the new default values.
rolled_out
helm get values p2pkv -o yaml >"$LAB/values.yaml"
helm upgrade p2pkv deploy/helm/p2pkv -f "$LAB/values.yaml" --set-string "image.tag=$LAB_VERSION" >/dev/null
rolled_out
stop_traffic

expect "fewest ready nodes" "$(sort -n "$LAB/ready" | head -n 1)" = 2
expect "values" "$(values count 300)" = 300
says '"replication_factor": *2' in_client p2pkv status --json
[[ $(key) = "$before" && -z $(kubectl get statefulsets -o name) ]]
