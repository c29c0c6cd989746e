# The chart installs without an etcd or a key. Under traffic, the loss of one member of etcd fails no
# call, the loss of two or of all keeps the values, and an upgrade keeps the secrets.
hosts=3
source tests/deploy/in_kube.sh

in_node() { kubectl exec daemonset/p2pkv -- "$@"; }
secrets() { kubectl get secret p2pkv-key p2pkv-etcd -o jsonpath='{.items[*].data}' | sha256sum; }
node_processes() { kubectl get pods -l $nodes -o jsonpath='{..containerID}' | sha256sum; }
has_all_records() { says '"count": *"3"' ask_etcd; }

ask_etcd() {  # Counts the registered nodes, and fails unless that needs a password.
    local url password token
    url=http://$(kubectl get pod p2pkv-etcd-0 -o jsonpath='{.status.podIP}'):2379/v3
    password=$(kubectl get secret p2pkv-etcd -o jsonpath='{.data.password}' | base64 -d)
    post() { curl -sm 10 --noproxy '*' "$url/$1" -d "${@:2}"; }
    local range="{\"key\": \"$(printf /p2pkv/prod/nodes/ | base64)\",
        \"range_end\": \"$(printf /p2pkv/prod/nodes0 | base64)\", \"count_only\": true}"
    says 'user name is empty' post kv/range "$range" || return
    token=$(post auth/authenticate "{\"name\": \"p2pkv\", \"password\": \"$password\"}" |
        sed 's/.*"token": *"\([^"]*\)".*/\1/')
    post kv/range "$range" -H "Authorization: $token"
}

wipe() {  # NUMBERS...: kills these members without warning, and deletes their pods with the data.
    local number host container began=$SECONDS
    for number; do
        read -r host container < <(kubectl get pod "p2pkv-etcd-$number" \
            -o jsonpath='{.spec.nodeName} {.status.containerStatuses[0].containerID}{"\n"}')
        on-host "$host" ctr --namespace k8s.io tasks kill --all --signal SIGSTOP "${container#*//}"
    done
    kubectl delete pod --grace-period=1 "${@/#/p2pkv-etcd-}" >/dev/null
    within 300 etcd_whole
    within 300 has_all_records
    within 300 settled
    echo "   whole again $((SECONDS - began)) s after the loss of member $*"
}

install_chart
within 300 etcd_whole
expect "hosts with a member" "$(kubectl get pods -l $members -o wide | grep -o 'host[0-9]' | sort -u | wc -l)" = 3
made=$(secrets)
[[ $(in_node p2pkv keys token /etc/p2pkv/key) = "$(in_node cat /etc/p2pkv/token)" ]]
start_client client host1
within 180 settled
in_client p2pkv doctor >"$LAB/doctor" 2>&1 || fail "$(cat "$LAB/doctor")"
values fill 300
processes=$(node_processes)

start_traffic 300
for number in 0 1 2; do wipe $number; done  # One of them is the leader.
source <(sed -n '/^for pod in p2pkv-etcd/,/^done/p' docs/upgrading.md) >/dev/null
etcd_whole
stop_traffic

start_traffic 300
wipe 0 1 2
expect "values after the loss of all members" "$(values count 300)" = 300
wipe 0 2
expect "values after the loss of two members" "$(values count 300)" = 300
stop_traffic 2
[[ $(node_processes) = "$processes" ]] || fail "a node was restarted"

start_traffic 300
helm upgrade p2pkv deploy/helm/p2pkv --set memoryGiB=1,cpu=100m,config.network_bytes_per_s=12.5e9 >/dev/null
rolled_out
stop_traffic 3  # With one copy, a call may fail while its node restarts.
[[ $(secrets) = "$made" ]] || fail "the upgrade has changed the secrets"
expect "values after an upgrade" "$(values count 300)" = 300
