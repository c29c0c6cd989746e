# `systemctl start` returns when the node serves, and so an engine's unit finds it. With a wrong
# setting or without etcd it fails, and the kept memory waits for a start that succeeds.
source tests/deploy/in_systemd.sh
install
values fill 200
on sh -ec 'cd /etc/systemd/system
    printf "[Service]\nType=oneshot\nExecStart=curl -fs localhost:7405/live\n" >engine.service
    install -D /src/deploy/systemd/engine.conf -m 644 engine.service.d/p2pkv.conf'
on systemctl stop p2pkv
on systemctl start engine

setting P2PKV_MEMORY_LIMIT_BYTES 64000GiB
not on systemctl restart p2pkv 2>/dev/null
within 60 says "p2pkv: memory_limit_bytes = $((64000 << 30))" journal
on systemctl stop p2pkv etcd
setting P2PKV_MEMORY_LIMIT_BYTES 512MiB
not on systemctl start p2pkv 2>/dev/null

on systemctl start etcd
within 180 ready
expect "values" "$(values count 200)" = 200
