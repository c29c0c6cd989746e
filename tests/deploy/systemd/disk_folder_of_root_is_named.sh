# A node whose empty disk folder belongs to root names that folder as the cause, and no earlier node.
source tests/deploy/in_systemd.sh
error() { journal | grep -m 1 '^p2pkv: '; }
install
add_disk root
not on systemctl restart p2pkv 2>/dev/null
within 60 error
says 'disk_path.*/mnt/nvme0/p2pkv' error
not says node_id error
