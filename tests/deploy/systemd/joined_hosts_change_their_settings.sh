# A second run changes memory, disk, user and address, and the values stay. A bad change is undone.
# The node outlives its user's logout and a new unit, and a host joins again after a new install.
hosts=2
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
in_a_unit() { on systemd-run -q --wait --pipe /opt/p2pkv/bin/p2pkv "$@"; }  # logind answers only those.
has_all_values() { host=host1 within 180 settled; expect "values $1" "$(host=host1 values count 100)" = 100; }
make_cluster
values fill 100
ticket >"$LAB/ticket"
host=host2

on install -d -o inference /mnt/disk
in_shell P2PKV_DISK_PATH=/mnt/disk P2PKV_DISK_LIMIT=512MiB p2pkv init --memory 320MiB >/dev/null
expect "MiB in /dev/shm" "$(shm_mib host2)" -ge 320
on cp /src/deploy/systemd/p2pkv.service /etc/systemd/system/
on systemctl daemon-reload
on systemctl restart p2pkv
has_all_values "with more memory and a disk"
refused 'disk_path.*previous settings' in_shell P2PKV_DISK_PATH=/usr/share p2pkv init
has_all_values "after a bad change"

on useradd --create-home ubuntu
on systemd-run -q --unit login -p PAMName=login -p User=ubuntu sleep 1000
within 60 says ubuntu on loginctl list-users
on sh -c 'echo export UCX_TLS=tcp >>/etc/p2pkv/p2pkv.env'
in_a_unit init --user ubuntu >/dev/null
expect "the node's user" "$(on ps -o user= "$(property MainPID)")" = ubuntu
on grep -qz UCX_TLS=tcp "/proc/$(property MainPID)/environ"
on systemctl stop login
sleep 15  # logind cleans up after UserStopDelaySec, which is 10 s.
expect "MiB in /dev/shm after the logout" "$(shm_mib host2)" -ge 320
has_all_values "under another user"
in_a_unit init --user inference >/dev/null
not on test -e /var/lib/systemd/linger/ubuntu

on systemctl stop p2pkv
on sh -c 'ip address flush dev eth0; ip address add 10.77.0.22/24 dev eth0'
p2pkv join - <"$LAB/ticket" >/dev/null
not on grep -r 10.77.0.12 /etc/p2pkv
has_all_values "at another address"

on systemctl stop p2pkv
on sh -c 'rm -r /etc/p2pkv /etc/systemd/system/*p2pkv* /var/lib/p2pkv /dev/shm/*p2pkv*'
refused 'p2pkv forget host2' join <"$LAB/ticket"
host=host1 in_shell sh -c 'set -a; . /etc/p2pkv/p2pkv.env; p2pkv forget --yes host2'
join <"$LAB/ticket" >/dev/null
within 180 settled
