#!/usr/bin/env bash
# A cluster for the time of a job, with a key of its own: a node on each host, and then COMMAND,
# whose clients find it by the environment. From a checkout that all hosts see, with p2pkv on PATH:
#
#   sbatch --nodes=4 deploy/slurm/p2pkv.sbatch srun --overlap python engine.py
#
# Without P2PKV_ETCD__ENDPOINTS the job runs its own etcd, which needs a sound etcd and openssl.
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

hand_out() { sbcast --preserve "$1" "$private/${1##*/}"; }
own_etcd() { P2PKV_DIRECTORY=$private/first p2pkv "$@"; }

start_etcd() {
    local file
    own_etcd init --etcd-only --address "$(hostname -I | cut -d' ' -f1)" >/dev/null
    for file in key etcd-ca.crt etcd.crt etcd.key; do hand_out "$private/first/$file"; done
    P2PKV_ETCD__ENDPOINTS=$(source "$private/first/p2pkv.env" && echo "$P2PKV_ETCD__ENDPOINTS")
    export P2PKV_ETCD__ENDPOINTS P2PKV_ETCD__CA_FILE=$private/etcd-ca.crt
    export P2PKV_ETCD__CERT_FILE=$private/etcd.crt P2PKV_ETCD__KEY_FILE=$private/etcd.key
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
    own_etcd leave --force >/dev/null
    "${on_each_host[@]}" rm -rf "$private" || rm -rf "$private" # a cancelled job starts no step
}

nodes=''
trap clean_up EXIT
"${on_each_host[@]}" mkdir -m 700 "$private"
if [ -z "${P2PKV_ETCD__ENDPOINTS:-}" ]; then
    start_etcd
else
    p2pkv keys new "$private/new/key" >/dev/null
    hand_out "$private/new/key"
fi
start_nodes
"$@"
