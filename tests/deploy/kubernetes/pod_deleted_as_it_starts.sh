# A pod that is deleted while it starts ends by itself, and leaves the kept memory.
source tests/deploy/in_kube.sh
install --set drainSeconds=3000  # A pod that ignores the signal outlasts the wait below.
start_client client host1
values fill 200
# The moment is short, and curl is quicker than kubectl's own start.
api=$LAB/api-$$
kubectl proxy --unix-socket="$api" >/dev/null &
kubectl get pods -l $nodes --watch -o name >"$LAB/seen" &
within 60 test -s "$LAB/seen" -a -S "$api"
for pause in 0 0 0 0.3 1 2; do
    cp "$LAB/seen" "$LAB/known"
    kubectl delete "$(pod_on host1)" --wait=false >/dev/null
    end=$((SECONDS + 180))
    # This waits until the next pod has its sandbox, beside that of the client.
    until new=$(grep -v -m 1 -f "$LAB/known" "$LAB/seen") && (($(on-host host1 pgrep -c -x pause) >= 2)); do
        ((SECONDS < end)) || fail "no next pod came"
        sleep 0.02
    done
    sleep $pause
    curl -fs -o /dev/null -X DELETE --unix-socket "$api" "localhost/api/v1/namespaces/default/pods/${new#*/}"
    within 180 says NotFound kubectl get "$new"
    within 180 all_ready
    expect "values after a deletion at $pause s" "$(values count 200)" = 200
done
