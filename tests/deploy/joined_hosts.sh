# What the scenarios of `p2pkv init`, `join` and `leave` share. They source it after in_systemd.sh.
# No command gets a setting here: clients have to find their host's cluster by themselves.
in_shell() { on env PATH=/opt/p2pkv/bin:/usr/sbin:/usr/bin "$@"; }
in_client() {
    in_shell sh -c 'cd /; export HOME=/home/inference
        exec setpriv --reuid inference --regid inference --init-groups "$@"' - "$@"
}
p2pkv() { in_shell p2pkv "$@"; }
add_user() { on useradd --system --create-home inference; }
ticket() { on-host "${1:-host1}" cat /etc/p2pkv/ticket; }
init() { p2pkv init --memory 256MiB --user inference "$@"; }
join() { p2pkv join - --memory 256MiB --user inference "$@"; }

make_cluster() {  # [OPTION OF INIT...]
    local n
    on_each_host add_user
    init "$@" >/dev/null
    for n in $(seq 2 "$LAB_HOSTS"); do ticket | host=host$n join >/dev/null; done
    within 180 settled
}

give_disks() {  # Before make_cluster: each node gets a disk tier.
    p2pkv() {
        [[ $* == *--memory* ]] || { in_shell p2pkv "$@"; return; }
        on install -d -o inference /mnt/disk </dev/null
        in_shell env P2PKV_DISK_PATH=/mnt/disk P2PKV_DISK_LIMIT=512MiB P2PKV_DISK_WRITES_PER_DAY=0 p2pkv "$@"
    }
}
as_operator() { in_shell sh -c 'set -a; . /etc/p2pkv/p2pkv.env; exec p2pkv "$@"' - "$@"; }
all_serve() { [[ $(in_client p2pkv status | grep -c ' serving ') == "$LAB_HOSTS" ]] && settled; }

reboot_all() {
    local n
    on_each_host on systemctl reboot || true
    on_each_host within 400 not on true
    for n in $(seq "$LAB_HOSTS" -1 1); do power-on "host$n"; done
    on_each_host within 300 on systemctl is-active p2pkv
    within 180 all_serve
}

refused() {  # PATTERN COMMAND...: the command fails with this message.
    local said
    ! said=$("${@:2}" 2>&1) || fail "succeeded: ${*:2}"
    [[ $said =~ $1 ]] || fail "expected '$1', but found: $said"
    echo "   refused: ${said##*p2pkv: }"
}

remains() {  # Prints the files, accounts and processes of p2pkv on this host.
    on sh -c 'find /etc /var/lib /dev/shm /home -name "*p2pkv*"; grep p2pkv /etc/passwd /etc/group
        pgrep -af "[-]m p2pkv node"; ss -Hltn "sport >= 7400 and sport <= 7499"' || true
}
nothing_remains() { expect "remains on ${host:-host1}" "$(remains)" = ""; }

keys_here() {  # COUNT: prints the numbers of the values that this host's node holds.
    in_client python - "$1" "${host:-host1}" <<'END'
import sys, p2pkv
with p2pkv.Client(timeout=30) as kv:
    kv.exists("v0")
    places = kv.locate(f"v{n}" for n in range(int(sys.argv[1])))
    print(*(n for n, place in enumerate(places) if place.member.node == sys.argv[2]))
END
}

hits() {  # COUNT: all values are found, and those of this host cross no network, not even loopback.
    local here before
    here=$(keys_here "$1")
    before=$(received_kib lo)
    expect "hits on ${host:-host1}" "$(values count "$1")" = "$1"
    expect "values of its own node" "$(wc -w <<<"$here")" -ge 10
    expect "values of other nodes" $(($1 - $(wc -w <<<"$here"))) -ge 10
    # By TCP, ten values would be 2560 KiB.
    expect "KiB over loopback" $(($(received_kib lo) - before)) -lt 1000
}
received_kib() { echo $(($(on cat "/sys/class/net/$1/statistics/rx_bytes") >> 10)); }
