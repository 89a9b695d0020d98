#!/bin/bash
# Runs firewall-checks.sh in an empty directory, as root. Usage: firewall.sh AGENT running|debian
#
# Kernels track bridged connections with br_netfilter or with nf_conntrack_bridge. Debian's, which
# runs in QEMU, has the latter.
set -euo pipefail
here=$(dirname "$0")
PATH=$(dirname "$1"):$PATH:/usr/sbin:/sbin
if [ "$2" = running ]; then
    exec timeout -s KILL 240 unshare --net --pid --mount-proc --kill-child \
        busybox sh "$here/firewall-checks.sh" "$(command -v ip)"
fi
"$here/host-root.sh" "$1"
cp "$here/firewall-checks.sh" root
cat >root/init <<'INIT'
#!/sbin/busybox sh
/sbin/busybox --install -s /bin
export PATH=/sbin:/bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
ln -s /proc/self/fd/0 /dev/stdin
hostname host
modprobe -a $(cat /drivers)
sh /firewall-checks.sh /sbin/ip && echo CHECKS PASSED
reboot -f
INIT
chmod +x root/init
(cd root && find . | cpio --quiet -o -H newc) >host.img
timeout -s KILL 400 qemu-system-x86_64 -nodefaults -display none -no-reboot -m 768 \
    -serial file:host.log -kernel "$("$here/kernel.sh")"/boot/vmlinuz-* -initrd host.img \
    -append 'console=ttyS0 quiet panic=-1' || true
grep 'CHECKS PASSED' host.log || { cat host.log >&2 && exit 1; }
