#!/usr/bin/env bash
# Runs one p2pkv node in the foreground, for a service manager or a job scheduler. It finds p2pkv,
# names the node after its host, and runs `p2pkv node "$@"`. See docs/manual-setup.md.
#
#   P2PKV_HOME       The virtual environment that has p2pkv. Without it, the script tries the one
#                    into which it was installed, the active one, the checkout's .venv, `p2pkv` on
#                    PATH, and `python3 -m p2pkv.cli`.
#   P2PKV_CONFIG     A TOML file of settings. See docs/configuration.md.
#   P2PKV_HOST       The host's label, which keeps the copies of a bucket on different machines.
#                    The default is the host's name.
#   P2PKV_NODE_ID    The node's name. The default is the host's name. If Slurm runs several tasks
#                    on a host, the task's number is appended.
#   P2PKV_ADVERTISE  "auto" stands for this host's first address.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
host=${SLURMD_NODENAME:-$(uname -n)}

find_p2pkv() {
    local home
    for home in "${P2PKV_HOME:-}" "$here/.." "${VIRTUAL_ENV:-}" "$here/../.venv"; do
        if [ -n "$home" ] && [ -x "$home/bin/p2pkv" ]; then
            p2pkv=("$home/bin/p2pkv")
            return
        fi
        if [ -n "$home" ] && [ "$home" = "${P2PKV_HOME:-}" ]; then
            echo "P2PKV_HOME = $home: there is no bin/p2pkv in it" >&2
            exit 2
        fi
    done
    if command -v p2pkv >/dev/null; then
        p2pkv=(p2pkv)
    elif python3 -c 'import p2pkv' 2>/dev/null; then
        p2pkv=(python3 -m p2pkv.cli)
    else
        echo "p2pkv was not found: set P2PKV_HOME to a virtual environment that has it" >&2
        exit 2
    fi
}

# Variables are stronger than the file, so none is set that would only repeat the default.
name_host() {
    local id=${host:0:58}
    if [ "${SLURM_NTASKS_PER_NODE:-1}" != 1 ]; then
        id+=.${SLURM_LOCALID:-0}
    fi
    [ -n "${P2PKV_HOST:-}" ] || unset P2PKV_HOST
    [ -n "${P2PKV_NODE_ID:-}" ] || unset P2PKV_NODE_ID
    [ "$host" = "$(uname -n)" ] || export P2PKV_HOST=${P2PKV_HOST:-$host}
    [ "$id" = "$(uname -n)" ] || export P2PKV_NODE_ID=${P2PKV_NODE_ID:-$id}
    if [ "${P2PKV_ADVERTISE:-}" = auto ]; then
        P2PKV_ADVERTISE=$(hostname -I | cut -d' ' -f1)
        export P2PKV_ADVERTISE
    fi
}

# pip installs this script alone, so it cannot use scripts/help.sh. The node's options follow.
if [[ ${1:-} == -h || ${1:-} == --help ]]; then
    sed -n '1d; /^#/!q; s/^# \?//p' "$0"
    echo
    (find_p2pkv) || exit 0
fi

find_p2pkv
name_host
exec "${p2pkv[@]}" node "$@"
