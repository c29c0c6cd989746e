#!/usr/bin/env bash
# Does RDMA work here, by p2pkv's own code? Looks at devices, limits and libucp, then moves bytes
# and verifies them, and says what to do about each shortcoming. About five minutes.
#
# It then measures each way of values against ucx_perftest: gets and puts with registered and with
# unregistered buffers, and replication. The goal is 0.9 of ucx_perftest's rate; less is a note, not
# a failure. On one host the script starts etcd and nodes for that. With two, run a node on the
# serving host, and name its cluster on the other as for any client (P2PKV_ETCD_ENDPOINTS).
#
#   scripts/check_rdma.sh                          this host alone: two processes, over RDMA
#   scripts/check_rdma.sh serve ADDRESS [PORT]     on one host (port 18515 and the next); stop it with Ctrl-C
#   scripts/check_rdma.sh ADDRESS [PORT]           on another, while the first one serves
#
#   P2PKV_PYTHON        a Python that has p2pkv with its UCX extension; default: .venv's, else python3
#   P2PKV_UCX_LIBRARY   a libucp to use and no other
#   P2PKV_RDMA_TLS      UCX_TLS for RDMA; default rc (with a NIC that has it, also try dc)
#   P2PKV_RDMA_DEVICE   UCX_NET_DEVICES, such as mlx5_0:1; default: UCX chooses
#   P2PKV_RDMA_GPU=1    this side's memory on a GPU as well (needs cupy; proves GPUDirect)
#   P2PKV_RDMA_SMALL=1  move only a few MiB, for an emulated NIC, whose rates mean nothing
#
# Exit status: 0 if RDMA moved bytes, 1 if not, 2 if it could not be tried. The serving side answers
# anyone who can connect, and its ucx_perftest listens on all addresses, so serve only in a network
# that you trust.
set -uo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/help.sh"

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
tls=${P2PKV_RDMA_TLS:-rc}
failures=0
baselines=()
if [ -n "${P2PKV_RDMA_SMALL:-}" ]; then
    small=(--small) message_bytes=262144 messages=8
else
    small=() message_bytes=1048576 messages=2000
fi

say() { printf '%s\n' "$*"; }
good() { printf '  ok    %s\n' "$*"; }
note() { printf '  note  %s\n' "$*"; }
bad() {
    printf '  FAIL  %s\n' "$*"
    failures=$((failures + 1))
}

find_python() {
    local candidate
    for candidate in "${P2PKV_PYTHON:-}" "$root/.venv/bin/python" "$root/.venv-test/bin/python" python3; do
        if [ -n "$candidate" ] && "$candidate" -c 'import p2pkv' 2>/dev/null; then
            python=$candidate
            return
        fi
    done
    bad "no Python with p2pkv was found: set P2PKV_PYTHON"
    exit 2
}

check_devices() {
    local device port state found=
    say "devices"
    for device in /sys/class/infiniband/*; do
        [ -e "$device" ] || continue
        for port in "$device"/ports/*; do
            found=1
            state=$(cat "$port/state" 2>/dev/null)
            if [[ $state == *ACTIVE* ]]; then
                good "${device##*/} port ${port##*/}: $(cat "$port/link_layer"), $(cat "$port/rate")"
            else
                note "${device##*/} port ${port##*/} is ${state:-in an unknown state}: see the cable, the switch, the subnet manager"
            fi
        done
    done
    if [ -z "$found" ]; then
        bad "the kernel reports no RDMA device (/sys/class/infiniband): NIC and driver (mlx5_ib, irdma, efa, rdma_rxe) needed"
    elif ! compgen -G '/dev/infiniband/uverbs*' >/dev/null; then
        bad "/dev/infiniband/uverbs* is missing: load ib_uverbs; in a container pass --device=/dev/infiniband"
    else
        for device in /dev/infiniband/uverbs*; do
            [ -r "$device" ] && [ -w "$device" ] || bad "$device may not be opened by $(id -un)"
        done
    fi
}

check_limits() {
    local limit
    say "limits"
    limit=$(ulimit -l)
    if [ "$limit" = unlimited ]; then
        good "locked memory is not limited"
    else
        note "locked memory is limited to $limit KiB: LimitMEMLOCK=infinity (systemd), --ulimit memlock=-1 (containers), /etc/security/limits.conf"
    fi
    if [ -e /sys/module/nvidia_peermem ] || [ -e /sys/module/nv_peer_mem ]; then
        good "GPU memory can be reached by the NIC (nvidia_peermem)"
    elif [ -e /proc/driver/nvidia/version ]; then
        note "a GPU without nvidia_peermem: modprobe nvidia_peermem, unless kernel and driver have dma-buf"
    fi
}

check_library() {
    say "libucp"
    "$python" - <<'END'
import sys

from p2pkv.transport.rdma.ucx_library import doctor

facts = doctor()
if not facts.usable:
    print(f"  FAIL  {facts.why_not}")
    sys.exit(2)
print(f"  ok    UCX {facts.version}, {facts.library} ({facts.source})")
print(f"  ok    transports: {', '.join(facts.transports)}")
print(f"  {'ok  ' if facts.rdma else 'FAIL'}  {facts.rdma_reason}")
for advice in facts.advice:
    print(f"  note  {advice}")
sys.exit(0 if facts.rdma else 1)
END
    case $? in
    0) ;;
    1) failures=$((failures + 1)) ;;
    *) exit 2 ;;
    esac
}

# perftest TEST [ADDRESS PORT] prints the MiB/s of one of UCX's own tests, or fails. Without an
# address it runs both sides here.
perftest() {
    local server='' port=${3:-$((20000 + RANDOM % 10000))} rate=''
    if [ -z "${2:-}" ]; then
        UCX_TLS=$tls timeout 90 ucx_perftest -p "$port" >/dev/null 2>&1 &
        server=$!
    fi
    for _ in 1 2 3; do # The other side may not be listening yet.
        sleep 1
        rate=$(UCX_TLS=$tls timeout 60 ucx_perftest "${2:-127.0.0.1}" -p "$port" -t "$1" -O 16 \
            -s "$message_bytes" -n "$messages" -w $((messages / 8)) 2>&1 | awk '/Final:/ { print $7 }')
        [ -z "$rate" ] || break
    done
    if [ -n "$server" ]; then
        kill "$server" 2>/dev/null
        wait "$server" 2>/dev/null
    fi
    [ -n "$rate" ] && say "$rate"
}

# check_perftest [ADDRESS PORT] tells a fault of the machine from one of p2pkv, and sets `baselines`.
check_perftest() {
    local test rate
    command -v ucx_perftest >/dev/null || {
        note "ucx_perftest is not installed (ucx-utils, ucx): UCX's own figures are left out"
        return
    }
    say "ucx_perftest, messages of $((message_bytes / 1024)) KiB (UCX_TLS=$tls)"
    for test in get:ucp_get put:ucp_put_bw; do
        if rate=$(perftest "${test#*:}" "$@"); then
            good "${test%:*}: $rate MiB/s"
            baselines+=("--perftest-${test%:*}=$rate")
        elif [ $# -gt 0 ]; then
            note "${test#*:} did not get through: is ucx_perftest installed on $1, and port $2 open?"
        else
            bad "${test#*:} did not get through: the machine's RDMA is at fault, not p2pkv"
        fi
    done
}

# serve_perftest PORT answers one test after the other, until this script has ended.
serve_perftest() {
    while kill -0 $$ 2>/dev/null; do
        UCX_TLS=$tls timeout --foreground 120 ucx_perftest -p "$1" >/dev/null 2>&1 || sleep 1
    done
}

has_etcd() {
    "$python" -c 'from p2pkv.etcd_server import find_etcd; find_etcd()' 2>/dev/null
}

# measure_ways [--existing]
measure_ways() {
    say "the ways of values (UCX_TLS=$tls)"
    UCX_TLS=$tls "$python" "$root/benchmarks/rdma/rdma_ways.py" "$@" ${small[@]+"${small[@]}"} \
        ${baselines[@]+"${baselines[@]}"} || bad "not every way was proven; see above"
}

# measure DEVICE [--peer HOST:PORT]
measure() {
    local memory=$1
    shift
    say "writes and reads by p2pkv, $memory memory here (UCX_TLS=$tls)"
    if timeout 150 "$python" "$root/benchmarks/rdma/ucx_micro.py" --tls "$tls" --device "$memory" \
        ${small[@]+"${small[@]}"} "$@"; then
        good "all bytes verified"
    else
        bad "p2pkv could not move bytes over UCX_TLS=$tls; see above"
    fi
}

find_python
[ -z "${P2PKV_RDMA_DEVICE:-}" ] || export UCX_NET_DEVICES=$P2PKV_RDMA_DEVICE
[[ $tls == *cuda* || -z "${P2PKV_RDMA_GPU:-}" ]] || tls=$tls,cuda_copy

if [ "${1:-}" = serve ]; then
    [ -n "${2:-}" ] || { say "usage: scripts/check_rdma.sh serve ADDRESS [PORT]"; exit 2; }
    check_devices
    check_limits
    check_library
    set -m # The background job gets a process group of its own, which ends with this script.
    if command -v ucx_perftest >/dev/null; then
        serve_perftest $((${3:-18515} + 1)) &
        perftests=$!
        trap 'kill -- -$perftests 2>/dev/null' EXIT
    fi
    set +m
    "$python" "$root/benchmarks/rdma/ucx_micro.py" serve --bind "$2" --port "${3:-18515}" --tls "$tls"
    exit
fi

peer=()
[ -z "${1:-}" ] || peer=(--peer "$1:${2:-18515}")
check_devices
check_limits
check_library
if [ $failures -eq 0 ] || [ -n "${P2PKV_RDMA_TLS:-}" ]; then
    if [ -z "${1:-}" ]; then check_perftest; else check_perftest "$1" $((${2:-18515} + 1)); fi
    measure host ${peer[@]+"${peer[@]}"}
    [ -z "${P2PKV_RDMA_GPU:-}" ] || measure cuda ${peer[@]+"${peer[@]}"}
    if [ -z "${1:-}" ]; then
        if has_etcd; then measure_ways; else note "there is no etcd here: the ways of values are left out"; fi
    elif [ -n "${P2PKV_ETCD_ENDPOINTS:-}${P2PKV_SEEDS:-}${P2PKV_CONFIG:-}" ]; then
        measure_ways --existing
    else
        note "no cluster is named (P2PKV_ETCD_ENDPOINTS): the ways of values are left out"
    fi
fi
if [ $failures -eq 0 ]; then
    say "RDMA works here."
else
    say "RDMA is not proven here: $failures of the checks failed."
    exit 1
fi
