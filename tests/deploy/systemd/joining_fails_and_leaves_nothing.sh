# Each mistake gets a message with the way out, and leaves nothing on the host.
hosts=2
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
on_each_host add_user
on sh -c 'printf "#!/bin/sh\necho etcd Version: 3.5.1\n" >/opt/old-etcd; chmod +x /opt/old-etcd'
refused 'pass --user' p2pkv init --memory 256MiB
refused 'remount' init --memory 1TiB
refused 'can corrupt.*apt-get install' in_shell P2PKV_ETCD=/opt/old-etcd p2pkv init --memory 256MiB
refused 'did not start.*disk_path' in_shell P2PKV_DISK_PATH=/usr/share P2PKV_DISK_LIMIT=512MiB \
    p2pkv init --memory 256MiB --user inference
nothing_remains

in_client p2pkv up --nodes 1 --memory 64MiB --detach >/dev/null
refused 'p2pkv down` as inference' init
in_client p2pkv down >/dev/null

on sh -c 'for d in /var/lib/p2pkv /var/lib/p2pkv-etcd; do mount --mkdir -t tmpfs none $d; done'
init >/dev/null
ticket >"$LAB/earlier"
p2pkv leave
not on test -e /etc/p2pkv
expect "files in the mounted folders" "$(on find /var/lib/p2pkv{,-etcd} -mindepth 1)" = ""
init >/dev/null
ticket >"$LAB/ticket"
head -c 500 "$LAB/ticket" >"$LAB/damaged"
host=host2
refused 'is damaged' join <"$LAB/damaged"
refused 'earlier cluster' join <"$LAB/earlier"
for port in 7479 7401; do
    on ip rule add ipproto tcp dport $port prohibit
    refused "open TCP port $port of 10.77.0.11" join <"$LAB/ticket"
    on ip rule del ipproto tcp dport $port prohibit
done
nothing_remains

host=host1 on ip rule add to 10.77.0.12 ipproto tcp dport 7400-7404 prohibit
refused 'open the TCP ports 7400, 7401, 7403, 7404 of 10.77.0.12' join <"$LAB/ticket"
nothing_remains
host=host1 on ip rule del to 10.77.0.12 ipproto tcp dport 7400-7404 prohibit
join <"$LAB/ticket" >/dev/null
within 180 settled
