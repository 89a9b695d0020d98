#!/bin/bash
# With the reservation type "write exclusive, all registrants", every registered host holds the reservation, and a
# holder's Reservation Acquire of the same type succeeds (NVMe Base 2.0, 8.19). The target of Linux 7.3.11 lets
# only the first host repeat it. A second registrant gets a conflict, although it can write.
#
# Output seen:
#   host 0 acquires: success
#   host 0 acquires: success
#   host 1 acquires: Reservation Conflict
#   host 1 writes
#
# Needs root, mmdebstrap, cpio, QEMU, and a Debian mirror in apt's sources. The kernel runs in a VM without a network.
set -euo pipefail
version=7.3.11+deb13-amd64
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
chmod 755 "$work"
cd "$work"
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
extract() {
    mmdebstrap --quiet --variant=extract --aptopt='Acquire::Check-Valid-Until "false"' --include="$2" \
        trixie "$1" "deb $mirror trixie main" "deb $mirror trixie-backports main"
}
extract kernel "linux-image-$version/trixie-backports"
extract root nvme-cli=2.13-2,busybox-static
for dir in bin sbin lib lib64; do [ -e root/$dir ] || ln -s usr/$dir root/$dir; done
mkdir -p root/{dev,proc,sys}
depmod --basedir kernel/usr $version
modprobe --config /dev/null --dirname kernel/usr --set-version $version --show-depends nvme_loop |
    awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
    while read -r number file; do xz --decompress --force --stdout "$file" >"root/$number.ko"; done

cat >root/init <<'INIT'
#!/usr/bin/busybox sh
mount -t devtmpfs dev /dev; mount -t sysfs sys /sys; mount -t proc proc /proc
# Without native multipath, each host has a device of its own.
for module in /*.ko; do insmod "$module" multipath=0; done
mount -t configfs config /sys/kernel/config
cd /sys/kernel/config/nvmet
truncate -s 1M /disk
mkdir subsystems/test subsystems/test/namespaces/1 ports/1
echo 1 >subsystems/test/attr_allow_any_host
printf /disk >subsystems/test/namespaces/1/device_path
for setting in buffered_io resv_enable enable; do echo 1 >subsystems/test/namespaces/1/$setting; done
echo loop >ports/1/addr_trtype
ln -s "$PWD/subsystems/test" ports/1/subsystems
for host in 0 1; do
    echo "transport=loop,nqn=test,hostnqn=host$host,hostid=00000000-0000-4000-8000-00000000000$host" >/dev/nvme-fabrics
    until [ -e /dev/nvme${host}n1 ]; do sleep 1; done
    nvme resv-register /dev/nvme${host}n1 --rrega=0 --nrkey=1$host
done
for host in 0 0 1; do
    echo "host $host acquires: $(nvme resv-acquire /dev/nvme${host}n1 --racqa=0 --rtype=5 --crkey=1$host 2>&1 | grep -o 'success\|Reservation Conflict')"
done
dd if=/dev/zero of=/dev/nvme1n1 bs=4k count=1 conv=fsync && echo "host 1 writes"
poweroff -f
INIT
chmod +x root/init
(cd root && find . | cpio --quiet -o -H newc) >initrd.img
timeout 300 qemu-system-x86_64 -m 512 -nodefaults -display none -serial file:console -no-reboot -initrd initrd.img \
    -kernel "$(find kernel -type f -name 'vmlinuz*' | sed -n 1p)" -append 'console=ttyS0 quiet panic=-1 cryptomgr.notests'
tr -d '\r' <console | grep '^host' | tee output
diff - output <<END
host 0 acquires: success
host 0 acquires: success
host 1 acquires: Reservation Conflict
host 1 writes
END
