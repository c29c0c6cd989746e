# A node keeps its values if it is stopped while it starts, or while etcd is away.
source tests/deploy/in_systemd.sh
install
values fill 200
on systemctl stop p2pkv
for pause in $(LC_ALL=C seq 0 0.15 3); do
    on sh -ec "systemctl start --no-block p2pkv; sleep $pause; systemctl stop p2pkv"
    says ^success property Result || fail "a stop after $pause s ended with $(property Result)"
done
on systemctl start p2pkv
expect "values after stops during the start" "$(values count 200)" = 200

on systemctl stop etcd
on systemctl stop p2pkv
on systemctl start etcd p2pkv
expect "values after a stop without etcd" "$(values count 200)" = 200
