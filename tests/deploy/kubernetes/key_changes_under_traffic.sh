# A change of the key through the Secret fails no call and restarts no node.
hosts=2
source tests/deploy/in_kube.sh
has_the_file() { kubectl exec "$1" -- cat /etc/p2pkv/key | cmp - "$LAB/key"; }
install
start_client client host1
within 300 settled
values fill 100
in_client install -m 600 /etc/p2pkv/key /dev/shm/key
start_traffic 100
for step in add require; do
    in_client p2pkv keys $step /dev/shm/key >/dev/null
    in_client cat /dev/shm/key >"$LAB/key"
    kubectl create secret generic p2pkv-key --from-file=key="$LAB/key" --dry-run=client -o yaml \
        --from-literal=token="$(in_client p2pkv keys token /dev/shm/key)" | kubectl replace -f - >/dev/null
    # A change of a pod makes the kubelet update its files now, instead of within two minutes.
    kubectl annotate pods --all --overwrite step=$step >/dev/null
    for pod in client $(kubectl get pods -l $nodes -o name); do within 300 has_the_file "$pod"; done
    [[ $step = require ]] || within 120 says 'rotation is unfinished' in_client p2pkv status
done
within 120 not says 'rotation is unfinished' in_client p2pkv status
stop_traffic
expect "values" "$(values count 100)" = 100
expect "restarts" $(($(restarts_on host1) + $(restarts_on host2))) = 0
