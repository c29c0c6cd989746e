# An engine of engine.yaml loads what another pod has computed, from the shared memory of its host, and
# gives the same answer.
source tests/deploy/in_kube.sh
[[ -f ${LAB_ENGINE:-} ]] || fail "the engine's image could not be made"
show_state() {
    kubectl get pods -o wide
    kubectl logs -l app=vllm --prefix --tail=-1 | grep -v -e Route: -e /health
    [[ -z ${node:-} ]] || node_metrics | grep -E '^p2pkv_request(s|_bytes)_total'
}

on-host host1 ctr --namespace k8s.io images import - <"$LAB_ENGINE" >/dev/null
install_chart

# Beyond the manual's command, the engines get no GPU but flags for a CPU. They wait for a slow
# machine, and load although their tiny model would compute faster.
flags='--dtype=float32, --enforce-eager, --max-model-len=1024, --block-size=32'
flags+=', --distributed-executor-backend=uni, --enable-prompt-tokens-details'
patience='"lookup_timeout_s": 30, "transfer_timeout_s": 30, "unsized_timeout_s": 30'
options="{\"connect_timeout_s\": 60, \"cache\": {$patience, \"compute_bytes_per_s\": 0}}"
sed -e "s|vllm-with-p2pkv|&:lab|; s|MODEL|/model, $flags|" \
    -e 's|limits: {nvidia.com/gpu: 1}|limits: {}|' \
    -e 's|^      enableServiceLinks.*|&\n      nodeName: host1|' \
    -e "s|\"kv_role\"|\"kv_connector_extra_config\": $options, &|" \
    deploy/kubernetes/engine.yaml | kubectl apply -f - >/dev/null

settled_engines() {  # Both are ready, or one has failed.
    kubectl get pods -l app=vllm --no-headers >"$LAB/engines"
    [[ $(grep -c '1/1 *Running' "$LAB/engines") = 2 ]] || grep -E 'Err|BackOff' "$LAB/engines"
}
within 900 settled_engines
expect "engines that are ready" "$(grep -c '1/1 *Running' "$LAB/engines")" = 2
read -r first second < <(kubectl get pods -l app=vllm -o jsonpath='{.items[*].status.podIP}{"\n"}')

ask() { curl -fsm 300 --noproxy '*' "$@"; }
complete() {  # ENGINE: prints how many tokens of the prompt were not computed, and the answer.
    ask "http://$1:8000/v1/completions" -H 'Content-Type: application/json' -d "{\"temperature\": 0,
        \"prompt\": [$(seq -s, 2 258)], \"max_tokens\": 16, \"ignore_eos\": true, \"return_token_ids\": true}" |
        python3 -c 'import json, sys
response = json.load(sys.stdin)
details = response["usage"]["prompt_tokens_details"] or {}
print(details.get("cached_tokens", 0), *response["choices"][0]["token_ids"])'
}
total() { awk -v name="$1" '$0 ~ "^" name { sum += $NF } END { printf "%d\n", sum }'; }
of_engine() { ask "http://$1:8000/metrics" | total "vllm:p2pkv_$2"; }
token=$(kubectl get secret p2pkv-key -o jsonpath='{.data.token}' | base64 -d)
node=$(kubectl get "$(pod_on host1)" -o jsonpath='{.status.podIP}')
node_metrics() { ask -H "Authorization: Bearer $token" "http://$node:7405/metrics"; }
moved() { node_metrics | grep "transport=\"$1\"" | total p2pkv_request_bytes_total; }
at_least() { (($("${@:2}") >= $1)); }

has_fingerprint() { kubectl logs "$1" | grep fingerprint; }
for pod in $(kubectl get pods -l app=vllm -o name); do within 120 has_fingerprint "$pod"; done
block_bytes=$((32 * 2 * 2 * 2 * 32 * 4))  # tokens, keys and values, layers, heads, their size, float32

read -r cached computed < <(complete "$first")
expect "tokens that the first engine has not computed" "$cached" = 0
within 120 at_least $((8 * block_bytes)) moved shm
read -r cached loaded < <(complete "$second")
expect "tokens that the second engine has not computed" "$cached" = 256
expect "its answer" "$loaded" = "$computed"
within 120 at_least 8 of_engine "$second" loaded_blocks_total
within 120 at_least $((16 * block_bytes)) moved shm
echo "   bytes through shared memory: $(moved shm)"
expect "bytes through sockets" $(($(moved tcp) + $(moved zmq))) -lt $block_bytes
kubectl exec deployment/vllm -- p2pkv doctor >"$LAB/doctor" || fail "$(cat "$LAB/doctor")"
