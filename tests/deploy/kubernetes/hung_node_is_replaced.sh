# A node that hangs is killed within a minute, however long a drain may take. `status` reports the loss.
source tests/deploy/in_kube.sh
install --set drainSeconds=8508  # A disk of 2 TiB gets this time.
pid=$(node_pid host1) began=$SECONDS
on-host host1 kill -STOP "$pid"
within 60 on-host host1 test ! -e "/proc/$pid"
within 180 says ^1 restarts_on host1
within 180 all_ready
echo "   the next node was ready after $((SECONDS - began)) s"
within 60 says 'lost its in-memory values' kubectl exec daemonset/p2pkv -- p2pkv status
