# An engine that runs as root, and has only the mount of the manual's `docker run` line, uses shared
# memory, outlives a change of key, and sees no other secret. A mount namespace stands in for Docker.
hosts=2
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
make_cluster
IFS=: read -r outer inner _ < <(grep -o '/etc/p2pkv[^ ]*:ro' docs/vllm.md)
on systemd-run -q --unit container -p Type=exec -p TemporaryFileSystem=/etc/p2pkv \
    -p TemporaryFileSystem=/var/lib -p "BindReadOnlyPaths=$outer:$inner" sleep infinity
container=$(property MainPID container)
in_client() {
    in_shell nsenter --mount --target "$container" setpriv --bounding-set=-all,+dac_override "$@"
}
expect "files" "$(in_client find /etc/p2pkv ! -type d -printf '%f\n' | sort | xargs)" = "client.toml key"
values fill 100
hits 100
says 'its memory and its index can be mapped' in_client p2pkv doctor

for step in add require; do
    p2pkv keys $step /etc/p2pkv/key >/dev/null
    on cat /etc/p2pkv/key | host=host2 on sh -c 'cat >/etc/p2pkv/key'
    within 60 not says 'has not reached' p2pkv status
done
on systemctl restart p2pkv
within 180 settled
hits 100
