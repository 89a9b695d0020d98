#!/bin/bash
# Tests a managed VLAN with two real guests. Usage: vlan.sh AGENT GUEST_DIR, as root, in a directory
# with the saved configurations root/h1/network/config.json and root/h2/network/config.json.
#
# This machine's kernel may lack 802.1Q, so both hosts are network namespaces of Debian's kernel in
# QEMU. The switch between them passes only frames tagged with VLAN 12. Each guest is another QEMU,
# connected to a NIC that takes the place of its tap device.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
guest=$2 kernel=$("$(dirname "$0")/kernel.sh")
"$(dirname "$0")/host-root.sh" "$1"
mkdir client

cat >root/init <<'INIT'
#!/sbin/busybox sh
set -e
/sbin/busybox --install -s /bin
export PATH=/sbin:/bin
# The shell would prefer its own applet.
ip() { /sbin/ip "$@"; }
mount -t proc proc /proc
mount -t devtmpfs dev /dev
ln -s /proc/self/fd/0 /dev/stdin
hostname host
modprobe -a $(cat /drivers)
ip link add switch up type bridge vlan_filtering 1 vlan_default_pvid 0
for n in 1 2; do
    ip netns add h$n
    ip link add port$n up master switch type veth peer name trunk netns h$n
    bridge vlan add dev port$n vid 12
    ip link set eth$((n - 1)) netns h$n name nct52540000000$n up
    echo "data_dir = '/h$n'" >/h$n.toml
    nsenter -n/run/netns/h$n sh -ec "ip link set lo up; ip link set trunk up
        exec novacron-agent network --config /h$n.toml" &
done
wait
INIT
cat >client/client <<'CLIENT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
/init &
until [ -s /etc/resolv.conf ] && ping -c 1 -W 1 -s 1472 "$peer"; do sleep 1; done
echo "CONNECTED TO $peer" | nc "$peer" 7
wait
CLIENT
chmod +x root/init client/client
(cd root && find . | cpio --quiet -o -H newc) >hosts.img
(cd client && echo client | cpio --quiet -o -H newc) | cat - "$guest/initrd.img" >guest.img

trap 'tail -n 30 ./*.log >&2' ERR
# The PID namespace ends all three QEMUs.
timeout -s KILL 240 unshare --net --pid --kill-child bash -es "$kernel" "$guest" <<'RUN'
ip link set lo up
cmdline=$(cat "$2/cmdline")
qemu() { qemu-system-x86_64 -nodefaults -display none -no-reboot "$@" </dev/null & }
cable() { echo "socket,model=virtio-net-pci,localaddr=127.0.0.1:$1,udp=127.0.0.1:$2"; }
qemu -m 768 -serial file:hosts.log -kernel "$1"/boot/vmlinuz-* -initrd hosts.img -append "$cmdline" \
    -nic "$(cable 2001 3001)" -nic "$(cable 2002 3002)"
hosts=$!
for n in 1 2; do
    qemu -m 128 -serial file:vm$n.log -kernel "$2/vmlinuz" -initrd guest.img \
        -append "$cmdline rdinit=/client dhcp=1 peer=vm$((3 - n))" \
        -nic "$(cable 300$n 200$n),mac=52:54:00:00:00:0$n"
done
until grep -s 'CONNECTED TO vm2' vm1.log && grep -s 'CONNECTED TO vm1' vm2.log; do
    kill -0 $hosts
    sleep 0.5
done
RUN
grep -h ADDRESS vm?.log
