#!/usr/bin/env bash
# Runs one p2pkv node in the foreground, for a service manager: finds p2pkv, names the host, and
# becomes `p2pkv node "$@"`. Everything else is said by options, by P2PKV_* variables or by a file
# (see docs/configuration.md). deploy/slurm/p2pkv.sbatch uses it.
#
#   P2PKV_HOME    a virtual environment that has p2pkv; default: the one that is active, else
#                 .venv beside this checkout, else `p2pkv` on PATH, else `python3 -m p2pkv.cli`
#   P2PKV_CONFIG  a TOML file, see docs/configuration.md
#   P2PKV_HOST    the host's label for placement; default: the host's name, so that copies of a
#                 bucket never share a machine
#   P2PKV_NODE_ID the node's name, kept across restarts; default: the host's name, under Slurm with
#                 several tasks on a host with the task's number on it
#   P2PKV_ADVERTISE "auto" stands for this host's first address
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
host=${SLURMD_NODENAME:-$(uname -n)}

find_p2pkv() {
    local home
    for home in "${P2PKV_HOME:-}" "${VIRTUAL_ENV:-}" "$here/../.venv"; do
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

find_p2pkv
name_host
exec "${p2pkv[@]}" node "$@"
