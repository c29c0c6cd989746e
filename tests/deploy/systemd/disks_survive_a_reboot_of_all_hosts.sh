# Hosts that reboot a moment apart, one of them with the etcd, find the values on their disks again.
hosts=2
source tests/deploy/in_systemd.sh
install 1
on_each_host add_disk inference
on_each_host on systemctl restart p2pkv
within 180 settled
values fill 300
on_each_host reboot_host
on_each_host within 300 ready
expect "values" "$(values count 300)" = 300
