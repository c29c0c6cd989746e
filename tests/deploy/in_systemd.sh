# What the scenarios for systemd share. The functions act on $host, or else on host1.
source tests/deploy/scenario.sh

on() { on-host "${host:-host1}" "$@"; }
ready() { on curl -fsm 5 localhost:7405/ready; }
property() { on systemctl show --value --property "$1" "${2:-p2pkv}"; }
journal() { on journalctl --unit p2pkv --output cat "$@"; }
setting() { on sh -c 'sed -i "/^$1=/d" /etc/p2pkv/p2pkv.env; echo "$1=$2" >>/etc/p2pkv/p2pkv.env' - "$@"; }

in_client() {  # COMMAND...: as the engines' user, with the host's settings.
    on sh -c 'set -a; . /etc/p2pkv/p2pkv.env; PATH=/opt/p2pkv/bin:$PATH; cd /
        exec setpriv --reuid inference --regid inference --init-groups "$@"' - "$@"
}

on_each_host() {
    local host
    for host in $(seq -f host%g "$LAB_HOSTS"); do "$@"; done
}

show_state() { on_each_host journal --lines 30; }

install() {  # [COPIES]: installs the unit by hand, but small. Several hosts get two copies by default.
    on sh -c '/opt/p2pkv/bin/p2pkv keys new /root/key >/dev/null 2>&1; cat /root/key' >"$LAB/key"
    on_each_host install_unit "${1:-$((LAB_HOSTS > 1 ? 2 : 1))}"
    on_each_host within 180 ready
}

install_unit() {  # COPIES
    on bash -ec 'cd /src; cat >key
        useradd --system inference
        install -D -m 640 -g inference -t /etc/p2pkv key deploy/systemd/p2pkv.env
        cp deploy/systemd/{p2pkv.service,system-p2pkv.slice} /etc/systemd/system/' <"$LAB/key"
    setting P2PKV_BIND "10.77.0.1${host#host}"
    setting P2PKV_MEMORY_LIMIT_BYTES 512MiB
    setting P2PKV_REPLICATION_FACTOR "$1"
    on systemctl -q enable --now p2pkv
}

add_disk() {  # OWNER: as docs/disk.md says. It takes effect at the next start.
    on install -d -o "$1" /mnt/nvme0/p2pkv
    on install -D -m 644 -t /etc/systemd/system/p2pkv.service.d /src/deploy/systemd/drives.conf
    on cp /src/deploy/systemd/p2pkv-drives.target /etc/systemd/system
    on systemctl daemon-reload
    setting P2PKV_DISK_PATH /mnt/nvme0/p2pkv
    setting P2PKV_DISK_LIMIT 512MiB
}

reboot_host() {
    on systemctl reboot || true  # The command may be ended before it has returned.
    within 400 not on true
    power-on "${host:-host1}"
}
