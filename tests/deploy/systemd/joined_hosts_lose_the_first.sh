# When the first host is lost for good, the others serve on, and then make a new cluster as
# docs/operations.md says.
hosts=3
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
make_cluster
values fill 100
here=$(host=host2 keys_here 100)
power-off host1
host=host2
refused 'give --force' p2pkv leave
sleep 10  # With the time that the refusal took, this is well beyond fence_after_s.
expect "bytes of a value without etcd" "$(in_client p2pkv get "v${here%% *}" | wc -c)" -ge 262144

for host in host2 host3; do
    p2pkv leave --force
    nothing_remains
done
host=host2 init
ticket host2 | join
within 180 settled
values fill 100
host=host2 hits 100
