#!/usr/bin/env bash
# A cluster for the time of a job, with a key of its own: a node on each host, and then COMMAND,
# whose clients find it by the environment. From a checkout that all hosts see, with p2pkv on PATH:
#
#   sbatch --nodes=4 deploy/slurm/p2pkv.sbatch srun --overlap python engine.py
#
# Without P2PKV_ETCD__ENDPOINTS the job runs its own etcd, which needs etcd and openssl on PATH.
# Values are charged to the job, which therefore takes whole hosts.
#SBATCH --job-name=p2pkv
#SBATCH --exclusive
#SBATCH --mem=0
set -euo pipefail
: "${1:?give the command that uses the cluster}"

hosts=$SLURM_JOB_NUM_NODES
private=$(mktemp -u "/tmp/p2pkv-$SLURM_JOB_ID-XXXXXXXX") # on each host's own disk
on_each_host=(srun --overlap --nodes="$hosts" --ntasks="$hosts" --ntasks-per-node=1 --cpu-bind=none)

export P2PKV_CLUSTER=job-$SLURM_JOB_ID
export P2PKV_KEY_FILE=$private/key
export P2PKV_MEMORY_LIMIT_BYTES=${P2PKV_MEMORY_LIMIT_BYTES:-64GiB}
# The nodes take all of it before COMMAND starts, since GPUs reach only pages that they have.
export P2PKV_PREFAULT=${P2PKV_PREFAULT:-true}
# docs/sizing.md says when a second copy is worth its memory.
export P2PKV_REPLICATION_FACTOR=${P2PKV_REPLICATION_FACTOR:-${P2PKV_MIN_IN_SYNC:-1}}
# No node comes back after the job, so none may leave its memory to the host's next job.
export P2PKV_ON_STOP=drain
# Below Slurm's KillWait, since a killed node leaves its memory in /dev/shm.
export P2PKV_DRAIN_TIMEOUT_S=10

hand_out() { sbcast --preserve "$1.new" "$1"; }

# Other users reach its ports, so it admits only the job's certificate.
start_etcd() {
    local host crt=$private/etcd.crt key=$private/etcd.key
    host=$(uname -n)
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj /CN=p2pkv \
        -addext "subjectAltName=DNS:$host,IP:127.0.0.1" -keyout "$key.new" -out "$crt.new"
    hand_out "$crt"
    hand_out "$key"
    export P2PKV_ETCD__ENDPOINTS=https://$host:7479
    export P2PKV_ETCD__CA_FILE=$crt P2PKV_ETCD__CERT_FILE=$crt P2PKV_ETCD__KEY_FILE=$key
    etcd --data-dir="$private/etcd" --logger=zap --log-level=error --auto-compaction-retention=30m \
        --listen-client-urls=https://0.0.0.0:7479 --advertise-client-urls="$P2PKV_ETCD__ENDPOINTS" \
        --listen-peer-urls=https://127.0.0.1:7480 \
        --{,peer-}client-cert-auth --{,peer-}{cert,trusted-ca}-file="$crt" --{,peer-}key-file="$key" &
    etcd=$!
}

start_nodes() {
    touch "$private/events"
    # --wait=0 and the like: one node's end is not that of the others.
    P2PKV_ADVERTISE=auto "${on_each_host[@]}" --wait=0 --kill-on-bad-exit=0 --no-kill \
        scripts/launch_node.sh --bind=0.0.0.0 --json >"$private/events" &
    nodes=$!
    until (($(grep -c '"ready"' "$private/events") == hosts)); do
        # Taking a TiB of memory can last a quarter of an hour.
        if ((SECONDS > 1800)) || ! kill -0 "$nodes" 2>/dev/null; then
            echo "not all of the $hosts nodes have started" >&2
            cat "$private/events" >&2
            exit 1
        fi
        sleep 1
    done
}

clean_up() {
    set +e
    # By scancel, since srun passes SIGTERM on as SIGKILL.
    [ -z "$nodes" ] || { scancel --signal=INT "$SLURM_JOB_ID"; wait "$nodes"; }
    [ -z "$etcd" ] || { kill "$etcd"; wait "$etcd"; }
    "${on_each_host[@]}" rm -rf "$private" || rm -rf "$private" # a cancelled job starts no step
}

nodes='' etcd=''
trap clean_up EXIT
"${on_each_host[@]}" mkdir -m 700 "$private"
p2pkv keys new "$private/key.new" >/dev/null
hand_out "$P2PKV_KEY_FILE"
[ -n "${P2PKV_ETCD__ENDPOINTS:-}" ] || start_etcd
start_nodes
"$@"
