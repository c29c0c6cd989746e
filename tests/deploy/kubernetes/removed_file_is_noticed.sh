# When an engine's pod empties /dev/shm, the node goes on serving, and `status` says what has happened.
# A restart keeps the values, and mends it.
source tests/deploy/in_kube.sh
install
start_client client host1
values fill 200
not says 'was removed' in_client p2pkv status
in_client sh -c 'rm -rf /dev/shm/*'
within 120 says 'was removed' in_client p2pkv status
expect "values" "$(values count 200)" = 200
restart_pod_on host1
expect "values after a restart" "$(values count 200)" = 200
not says 'was removed' in_client p2pkv status
