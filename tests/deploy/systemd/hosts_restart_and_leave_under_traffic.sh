# With two copies, restarts, a reboot and the removal of a host fail no call and lose no value.
hosts=3
source tests/deploy/in_systemd.sh
restart() {
    on systemctl restart p2pkv
    within 180 ready
}
install
within 180 settled
values fill 300
start_traffic 300
on_each_host restart
host=host2 reboot_host
host=host2 within 300 ready
in_client p2pkv drain host3 >/dev/null
host=host3 on systemctl -q disable --now p2pkv
stop_traffic
expect "values" "$(values count 300)" = 300
expect "MiB on the removed host" "$(shm_mib host3)" -le 1
