# Three hosts get from an installed package to hits with one command each. Their cluster outlives a
# renewal and a reboot of all hosts, and a host leaves it under traffic without the loss of a value.
hosts=3
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
snapshot() { on sh -c 'stat -Lc "%n %y" /etc/p2pkv/*; systemctl show -p MainPID p2pkv p2pkv-etcd'; }
certificate() { on sha256sum /etc/p2pkv/etcd.crt; }
make_cluster
values fill 100
on_each_host hits 100
in_client p2pkv doctor >/dev/null
in_shell sh -c 'set -a; . /etc/p2pkv/p2pkv.env; p2pkv replicas'
not in_client cat /etc/p2pkv/etcd.key 2>/dev/null
not in_client cat /etc/p2pkv/ticket 2>/dev/null
not on curl -ksm 20 https://10.77.0.11:7479/version

says 'as inference or root need no setting' init
in_shell p2pkv status >/dev/null
on grep -q 10.77.0.13 /etc/p2pkv/client.toml  # A second run adds the later hosts to the seeds.
ticket | host=host2 join >/dev/null
before=$(on_each_host snapshot)
init >/dev/null
ticket | host=host2 join >/dev/null
[[ $(on_each_host snapshot) == "$before" ]] || fail "a second run has changed something"

old=$(certificate)
p2pkv init --renew >/dev/null
for name in host2 host3; do ticket | host=$name p2pkv join - --renew >/dev/null; done
[[ $(certificate) != "$old" && $(certificate) == "$(host=host3 certificate)" ]]

reboot_all
values fill 100
on_each_host hits 100

refused 'host2, host3 still need' p2pkv leave
start_traffic 100
host=host3 p2pkv leave
stop_traffic
expect "values" "$(values count 100)" = 100
host=host2 p2pkv leave --limit 10m
expect "values on the last host" "$(values count 100)" = 100
p2pkv leave
p2pkv leave
on_each_host nothing_remains
