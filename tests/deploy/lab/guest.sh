# With --guest, kube-lab's only host is an emulated machine with Debian's kernel, systemd and cgroup v2.
# The control plane stays outside of it, since emulation is slow.

make_guest_root() {
    mmdebstrap --quiet --variant=apt trixie "$1" \
        --include=linux-image-cloud-amd64,systemd,systemd-sysv,dbus,udev,kmod,openssh-server \
        --include=mount,iproute2,procps,curl,containerd,runc,containernetworking-plugins,iptables
}

make_guest_disk() {
    local root=$LAB_CACHE/guest-root unit
    echo host1 >"$root/etc/hostname"
    echo "/dev/vdb /lab ext4 x-systemd.device-timeout=0" >"$root/etc/fstab"
    echo "AuthorizedKeysFile /lab/shared/ssh-key.pub" >"$root/etc/ssh/sshd_config.d/lab.conf"
    cat >"$root/etc/systemd/system/lab.service" <<END
[Unit]
Requires=sys-subsystem-net-devices-eth0.device
After=sys-subsystem-net-devices-eth0.device
[Service]
ExecStartPre=mount --bind --mkdir /lab/containerd /var/lib/containerd
ExecStartPre=ip address add 10.77.0.11/24 dev eth0
ExecStartPre=ip link set eth0 up
ExecStart=bash /lab/shared/boot 1
Delegate=yes
END
    ln -sf ../lab.service "$root/etc/systemd/system/multi-user.target.wants"
    for unit in {containerd,serial-getty@ttyS0}.service apt-daily{,-upgrade}.timer; do
        ln -sf /dev/null "$root/etc/systemd/system/$unit"
    done
    mke2fs -q -t ext4 -d "$root" "$1" 6G
}

prepare_guest() {
    need qemu-system-x86_64 mke2fs ssh
    ((LAB_HOSTS == 1)) || fail "--guest has only one host"
    once guest-root make_guest_root
    once guest.ext4 make_guest_disk
}

unpack_images() {  # FOLDER: runs the guest's containerd outside of it, which saves minutes.
    unshare --mount --pid --fork bash -es "$LAB_CACHE/guest-root" "$1" <<'END'
mount -t proc proc "$1/proc"
mount -t tmpfs tmpfs "$1/run"
mount --bind "$2" "$1/mnt"
printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n' >"$1/run/config.toml"
chroot "$1" containerd --config /run/config.toml --root /mnt &
until [ -S "$1/run/containerd/containerd.sock" ]; do kill -0 $!; sleep 0.2; done
images=(chroot "$1" ctr --namespace k8s.io images)
for archive in "$LAB_IMAGE" pause.tar; do "${images[@]}" import - <"$LAB_CACHE/$archive"; done
imported=$("${images[@]}" list -q | grep '/p2pkv:lab$')
"${images[@]}" tag "$imported" "${imported%:lab}:$LAB_VERSION"
touch "$2/images-are-there"
kill $!
wait
END
}

power_on_guest() {
    local home=$LAB/host1 boot=$LAB_CACHE/guest-root/boot group
    mkdir -p "$home/lab/containerd"
    ssh-keygen -q -t ed25519 -N '' -C lab -f "$LAB/shared/ssh-key"
    cp -r "$LAB/shared" "$home/lab"
    install -D -t "$home/lab/cache/kube/bin" "$LAB_CACHE/kube/bin/kubelet"
    unpack_images "$home/lab/containerd" >"$LAB/logs/images.log" 2>&1
    mke2fs -q -t ext4 -d "$home/lab" "$home/lab.ext4" 4G >/dev/null
    ip tuntap add host1 mode tap
    ip link set host1 master lab up
    local options=(root=/dev/vda rw console=ttyS0 quiet net.ifnames=0 systemd.ssh_auto=no
        mitigations=off cryptomgr.notests no_timer_check tsc=reliable)
    # It is always emulated, since a /dev/kvm that opens may still not run Debian's kernel.
    TMPDIR=$home qemu-system-x86_64 -nodefaults -display none -m 4096 -smp 2 -accel tcg -cpu Westmere \
        -kernel "$boot"/vmlinuz-* -initrd "$boot"/initrd.img-* -append "${options[*]}" -serial stdio \
        -drive "file=$LAB_CACHE/guest.ext4,format=raw,if=virtio,snapshot=on" \
        -drive "file=$home/lab.ext4,format=raw,if=virtio,cache=unsafe" \
        -netdev tap,id=lab,ifname=host1,script=no,downscript=no \
        -device virtio-net-pci,netdev=lab,romfile= -device virtio-rng-pci \
        >"$LAB/logs/host1.log" 2>&1 </dev/null &
    echo $! >"$home/pid"
    for group in $LAB_CGROUPS; do echo $! >"$group/cgroup.procs"; done
    await_host host1 on-host host1 true
    on-host host1 journalctl --follow --lines=all >"$LAB/logs/journal.log" 2>&1 </dev/null &
}

on_guest() {
    exec ssh -F /dev/null -i "$LAB/shared/ssh-key" -o BatchMode=yes -o ConnectTimeout=60 -o LogLevel=ERROR \
        -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ControlMaster=auto \
        -o ControlPath="$LAB/ssh" -o ControlPersist=yes root@10.77.0.11 "${*@Q}"
}
