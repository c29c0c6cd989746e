# etcd moves twice under traffic, and every lookup hits, 99 % in time. No node restarts. Disks and
# tenants outlive a later reboot of all hosts, and the first host can then leave.
hosts=3
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
as_tenant() { in_shell p2pkv "$@" --key-file /root/team.key; }
give_disks
make_cluster
values fill 100
as_operator tenants add team --out /root/team.key >/dev/null
as_tenant put greeting hello
nodes=$(on_each_host property MainPID)

start_traffic 100
: >"$LAB/prompts"
values prompts 100 >"$LAB/prompts" &
within 180 test -s "$LAB/prompts"
host=host2 p2pkv init --take-over >/dev/null
host=host3 p2pkv init --take-over >/dev/null
on kill "$(head -n 1 "$LAB/prompts")"
wait $!
stop_traffic
read -r tries found late < <(tail -n 1 "$LAB/prompts")
expect "hits of $tries" "$found" = "$tries"
expect "of those, too late for an engine" "$late" -le $((tries / 100))
[[ $(on_each_host property MainPID) == "$nodes" ]] || fail "a node has restarted"

reboot_all
expect "values from the disks" "$(values count 100)" = 100
expect "the tenant's value" "$(as_tenant get greeting)" = hello
p2pkv leave
expect "remains, which belong to the disk" "$(remains)" = /var/lib/p2pkv
expect "values without the first host" "$(host=host2 values count 100)" = 100
