# What the scenarios share that upgrade a cluster whose etcd is that of chart 0.4.
source tests/deploy/in_kube.sh

chart_0_4=$LAB_RELEASES/release-0.4.0/deploy/helm/p2pkv
as_team() { in_client env P2PKV_KEY_FILE=/dev/shm/team.key p2pkv "$@"; }
generations() { kubectl get daemonsets,statefulsets -o jsonpath='{..metadata.generation}'; }
in_memory() { in_node p2pkv status --json | python3 -c 'import json, sys
print(sum(node["objects"] for node in json.load(sys.stdin)["nodes"]))'; }

prepare_hosts() {  # Also writes the values of a cluster with disks into $LAB/operator/my-values.yaml.
    local host
    for host in $(seq -f host%g "$LAB_HOSTS"); do on-host "$host" install -d -o 10001 /var/lib/volumes/disk; done
    mkdir -p "$LAB/operator"
    my_values=$LAB/operator/my-values.yaml
    cat >"$my_values" <<END
memoryGiB: 1
cpu: 100m
image: {tag: 0.4.0}
disk: {paths: [/var/lib/volumes/disk], limitGiB: 1}
END
}

fill_cluster() {
    within 300 etcd_ready 3
    start_client client host1 's/image: p2pkv:.*/image: p2pkv:0.5.0/'  # A client may be one release ahead.
    within 180 settled
    in_node p2pkv tenants add team --out /dev/shm/team.key >/dev/null
    as_team put greeting hello >/dev/null
    values fill 100
}

check_cluster() {
    says p2pkv:0.5.0 kubectl get pods -l $nodes -o jsonpath='{..image}'
    within 300 settled
    expect "values in memory" "$(in_memory)" -ge 101
    expect "values" "$(values count 100)" = 100
    expect "the tenant's value" "$(as_team get greeting)" = hello
    not etcd_without_certificate http

    kubectl label nodes --all p2pkv/drain= >/dev/null
    within 300 says 'No resources' kubectl get pods -l $nodes
    free_memory
    kubectl label nodes --all p2pkv/drain- >/dev/null
    within 300 all_ready
    within 300 settled
    expect "values from the disks" "$(values count 100)" = 100
    says team in_node p2pkv tenants list
}
