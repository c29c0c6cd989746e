# All three hosts lose power, and the first stays off. One command brings back the tenants, the
# number of copies and the blocks on the disks, but nothing that was removed or may be outdated.
hosts=3
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
give_disks
make_cluster --bucket-count 128
host=host2
as_operator replicas 2 >/dev/null
within 180 settled
for tenant in team former; do as_operator tenants add $tenant --out /root/$tenant.key >/dev/null; done
as_team() { in_shell python -c "import p2pkv; kv = p2pkv.Client(key_file='/root/team.key', timeout=30); $1"; }
as_team 'kv.put("block", bytes(1 << 18), write_once=True); kv.put("plain", bytes(1 << 18))'
values fill 100
in_client python -c 'import p2pkv; p2pkv.Client(timeout=30).batch_delete([f"v{n}" for n in range(20)])'
as_operator tenants remove former --yes >/dev/null
sleep 70  # A power cut costs the buckets that have moved or seen a delete lately.
for n in 1 2 3; do power-off host$n; done

for n in 2 3; do power-on host$n; done
names_the_way_out() { [[ $(journal --boot) == *"host 10.77.0.11 is lost, run \`p2pkv init --take-over"* ]]; }
within 300 names_the_way_out
refused 'again with --yes' p2pkv init --take-over </dev/null
p2pkv init --take-over --yes >/dev/null
host=host3 within 300 on systemctl is-active p2pkv
has_two_copies() { [[ $(as_operator replicas) == *"= 2: 128 of 128"* ]]; }
within 180 has_two_copies
within 180 settled
expect "values" "$(values count 100)" = 80
expect "deleted values" "$(values count 20)" = 0
expect "the tenant's values" "$(as_team 'print(len(kv.get("block")), kv.get("plain"))')" = "262144 None"
not p2pkv put greeting hello --key-file /root/former.key
