# The watchdog leaves a healthy node alone, also while etcd is away. It replaces a hung one within a
# minute, without a core dump, and the old memory is freed.
source tests/deploy/in_systemd.sh
files() { on find /dev/shm -size +1M -printf '%i\n'; }
install
values fill 200
old_files=$(files)
on systemctl kill --signal STOP etcd
watchdog=$(property WatchdogUSec)
sleep $((${watchdog%s} + 10))
on systemctl kill --signal CONT etcd
expect "restarts of a healthy node" "$(property NRestarts)" = 0

began=$SECONDS
on kill -STOP "$(node_pid host1)"
within 60 says ^1 property NRestarts
within 180 ready
echo "   the next node was ready after $((SECONDS - began)) s"
says 'Watchdog timeout.*code=killed, status=9/KILL' journal
values fill 200
expect "old files" "$(files | grep -cxF "$old_files")" = 0
