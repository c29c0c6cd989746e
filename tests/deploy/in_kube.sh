# What the scenarios for Kubernetes share.
source tests/deploy/scenario.sh

nodes='app.kubernetes.io/name=p2pkv,!job-name'  # The pod of the chart's Job has the nodes' labels.
pod_on() { kubectl get pods -l $nodes --field-selector "spec.nodeName=$1" -o name; }
no_pod_on() { [[ -z $(pod_on "$1") ]]; }
restarts_on() { kubectl get "$(pod_on "$1")" -o jsonpath='{.status.containerStatuses[0].restartCount}'; }
all_ready() { [[ $(kubectl get pods -l $nodes --no-headers | grep -c '1/1 *Running') = "$LAB_HOSTS" ]]; }
members=app.kubernetes.io/name=p2pkv-etcd
etcd_ready() { [[ $(kubectl get pods -l $members --no-headers | grep -c '1/1 *Running') = "$1" ]]; }  # MEMBERS
no_pods() { [[ -z $(kubectl get pods -o name) ]]; }
in_node() { kubectl exec -i "$(pod_on host1)" -- "$@"; }
records_are_back() { in_node python - <deploy/helm/p2pkv/files/wait_for_records.py >/dev/null; }
no_default_class() { kubectl annotate storageclass lab storageclass.kubernetes.io/is-default-class- >/dev/null; }
in_client() { kubectl exec -i "${client:-client}" -- "$@"; }
upgrade() { helm upgrade p2pkv deploy/helm/p2pkv --reuse-values "$@" >/dev/null; }
rolled_out() { kubectl rollout status daemonset/p2pkv --timeout="${1:-600}s" >/dev/null; }

node_processes() {  # [KUBECTL-ARGUMENTS...]: prints the ids of the current containers.
    kubectl get pods -l $nodes "$@" -o jsonpath='{.items[*].status.containerStatuses[*].containerID}'
}

show_state() {
    kubectl get pods -o wide
    kubectl get events --field-selector type=Warning | tail -n 15
    kubectl logs -l $nodes --prefix --tail=20
    kubectl logs -l $members --prefix --tail=10 | cut -c -300
}

manual() {  # PAGE WORDS: runs the page's block of commands that has these words.
    local block
    block=$(awk -v RS='```' -v words="$2" 'NR % 2 == 0 && index($0, words)' "docs/$1" | tail -n +2)
    [[ $block ]] || fail "docs/$1 has no commands with '$2'"
    mkdir -p "$LAB/operator"
    ln -sfn "$PWD/deploy" "$LAB/operator/deploy"
    (cd "$LAB/operator" && bash -ec "$block") >"$LAB/manual" 2>&1 || fail "$(cat "$LAB/manual")"
}

etcd_without_certificate() {  # SCHEME: succeeds if etcd answers such a client.
    local address
    address=$(kubectl get pod p2pkv-etcd-0 -o jsonpath='{.status.podIP}')
    curl -fskm 10 --noproxy '*' "$1://$address:2379/version" >/dev/null
}

create_key() {
    kubectl run -q keys --image "p2pkv:$LAB_VERSION" --restart=Never --command -- sleep 600 >/dev/null
    kubectl wait --for=condition=Ready pod/keys --timeout=300s >/dev/null
    kubectl exec keys -- sh -c 'p2pkv keys new /tmp/k >/dev/null 2>&1; cat /tmp/k' >"$LAB/key"
    kubectl create secret generic p2pkv-key --from-file=key="$LAB/key" \
        --from-literal=token="$(kubectl exec keys -- p2pkv keys token /tmp/k)" >/dev/null
    kubectl delete pod keys --grace-period=1 --wait=false >/dev/null
}

install_chart() {  # HELM-ARGUMENTS...: as docs/kubernetes.md says, but small.
    helm install p2pkv "${chart:-deploy/helm/p2pkv}" --set memoryGiB=1 --set cpu=100m "$@" >/dev/null
    within 600 all_ready
}

install() {  # HELM-ARGUMENTS...: with the lab's etcd, and with two copies if there are several hosts.
    create_key
    install_chart --set 'etcd.endpoints={http://etcd:2379}' --set minAvailable=$((LAB_HOSTS - 1)) \
        --set config.replication_factor=$((LAB_HOSTS > 1 ? 2 : 1)) "$@"
}

load_releases() {  # VERSION...: puts their images on all hosts, since the etcd of chart 0.4 runs on any.
    local host version
    for host in $(kubectl get nodes -o jsonpath='{.items[*].metadata.name}'); do
        for version; do
            on-host "$host" ctr --namespace k8s.io images import - \
                <"$LAB_RELEASES/release-$version/image.tar" >/dev/null
        done
    done
}

start_client() {  # NAME HOST [SED-SCRIPT]: deploy/kubernetes/client.yaml, kept running.
    sed -e "s/name: p2pkv-doctor/name: $1/" -e 's/args: \[doctor\]/command: [sleep, "3600"]/' \
        -e "s/^  restartPolicy.*/&\n  nodeName: $2\n  terminationGracePeriodSeconds: 1/" \
        -e "${3:-}" deploy/kubernetes/client.yaml | kubectl apply -f - >/dev/null
    kubectl wait --for=condition=Ready "pod/$1" --timeout=300s >/dev/null
}

restart_pod_on() {
    kubectl delete "$(pod_on "$1")" >/dev/null
    within 600 all_ready
}

free_memory() {
    kubectl apply -f deploy/kubernetes/free-memory.yaml
    kubectl rollout status daemonset/p2pkv-free-memory --timeout=300s
    kubectl delete -f deploy/kubernetes/free-memory.yaml
} >/dev/null
