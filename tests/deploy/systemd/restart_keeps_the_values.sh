# A restart, a stop and SIGINT keep the values. Their memory then counts for the slice and not for the
# service, until it is freed.
source tests/deploy/in_systemd.sh
mib_of() { echo $(($(property MemoryCurrent "$1") >> 20)); }
install
values fill 1200
if says 'available for shared memory' in_client p2pkv doctor; then
    on grep -q 'ShmemPmdMapped: *[1-9]' "/proc/$(property MainPID)/smaps_rollup" || fail "no huge pages"
fi
on systemctl restart p2pkv
expect "values after a restart" "$(values count 1200)" = 1200
expect "MiB of the service" "$(mib_of p2pkv)" -lt 300
expect "MiB of the slice" "$(mib_of system-p2pkv.slice)" -ge 300

on systemctl kill --signal INT p2pkv
within 120 says ^inactive property ActiveState
on systemctl start p2pkv
expect "values after SIGINT" "$(values count 1200)" = 1200

on systemctl stop p2pkv
expect "result of the stop" "$(property Result)" = success
expect "MiB kept" "$(shm_mib host1)" -ge 300
in_client p2pkv memory --free >/dev/null
expect "MiB after freeing" "$(shm_mib host1)" -le 1
