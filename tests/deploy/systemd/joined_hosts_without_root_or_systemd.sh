# A user without root makes a cluster in the background, and so does root where systemd does not run.
hosts=3
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
as_in_a_container() { in_shell unshare --mount sh -c 'mount -t tmpfs none /run; exec "$@"' - "$@"; }
ticket() { on-host host1 cat /home/inference/.config/p2pkv/ticket; }
on_each_host add_user
in_client p2pkv init --memory 256MiB
ticket | host=host2 in_client p2pkv join - --memory 256MiB
ticket | host=host3 as_in_a_container p2pkv join - --memory 256MiB --user inference
on_each_host not on systemctl cat p2pkv 2>/dev/null
within 180 settled
values fill 100
on_each_host hits 100
host=host3 not in_client cat /etc/p2pkv/etcd.key 2>/dev/null

reboot_host
within 300 on systemctl is-active multi-user.target
in_client p2pkv init >/dev/null
within 180 settled
values fill 100

host=host3 as_in_a_container p2pkv leave
host=host2 in_client p2pkv leave
expect "values on the last host" "$(values count 100)" = 100
in_client p2pkv leave
on_each_host nothing_remains
