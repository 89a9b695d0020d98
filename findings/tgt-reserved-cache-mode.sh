#!/bin/bash
# While a LUN has a reservation of the type "write exclusive, registrants only", tgt 1.0.85 lets an unregistered initiator
# read it, but refuses its MODE SENSE. Linux 6.1 then assumes that the disk has no write cache, and sends it no flushes.
# That stays so after the initiator has registered and can write, until the disk is rescanned.
#
# Output seen:
#   before the reservation: write back
#   found while reserved: write through
#   registered and writing: write through
#   rescanned: write back
#
# Needs root, Debian 12 with a mirror in apt's sources, mmdebstrap, cpio, and QEMU with its iSCSI driver. The target and
# the VM run in a network namespace of their own.
set -euo pipefail
version=6.1.0-61-cloud-amd64
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
chmod 755 "$work"
cd "$work"
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
mmdebstrap --quiet --variant=extract --aptopt='Acquire::Check-Valid-Until "false"' --include=sg3-utils,busybox-static bookworm root "$mirror"
apt-get -qq -o APT::Sandbox::User=root download "linux-image-$version" 'tgt=1:1.0.85-*' librdmacm1 libibverbs1 libnl-3-200 libnl-route-3-200
for package in *.deb; do dpkg-deb -x "$package" packages; done
mkdir -p root/{dev,proc,sys}
depmod --basedir packages $version
for module in virtio_pci virtio_scsi sd_mod; do
    modprobe --config /dev/null --dirname packages --set-version $version --show-depends $module
done | awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
    while read -r number file; do xz --decompress --force --stdout "$file" >"root/$number.ko"; done

cat >root/init <<'INIT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/usr/bin:/bin
mount -t devtmpfs dev /dev; mount -t sysfs sys /sys; mount -t proc proc /proc
for module in /*.ko; do insmod "$module"; done
disk() {
    until [ -e /dev/"$(ls /sys/bus/scsi/devices/0:0:$1:0/block 2>/dev/null || echo none)" ]; do sleep 1; done
    ls /sys/bus/scsi/devices/0:0:$1:0/block
}
show() { echo "$1: $(cat /sys/block/"$(disk 1)"/queue/write_cache)"; }
show "before the reservation"
sg_persist --out --register-ignore --param-sark=1 /dev/"$(disk 0)"
sg_persist --out --reserve --prout-type=5 --param-rk=1 /dev/"$(disk 0)"
echo 1 >/sys/bus/scsi/devices/0:0:1:0/delete
echo 0 1 0 >/sys/class/scsi_host/host0/scan
show "found while reserved"
sg_persist --out --register-ignore --param-sark=2 /dev/"$(disk 1)"
dd if=/dev/zero of=/dev/"$(disk 1)" bs=4k count=1 conv=fsync && show "registered and writing"
echo 1 >/sys/bus/scsi/devices/0:0:1:0/rescan
show rescanned
poweroff -f
INIT
chmod +x root/init
(cd root && find . | cpio --quiet -o -H newc) >initrd.img
truncate -s 8M lun

export version LD_LIBRARY_PATH=$work/packages/usr/lib/x86_64-linux-gnu:$work/packages/lib/x86_64-linux-gnu PATH=$work/packages/usr/sbin:$PATH
unshare --net --pid --kill-child --mount-proc bash -euo pipefail <<'RUN'
mount -t tmpfs run /run
ip link set lo up
tgtd --foreground 2>/dev/null &
target=iqn.2027-01.com.example:test
until tgtadm --mode target --op new --tid 1 --targetname $target 2>/dev/null; do sleep 1; done
tgtadm --mode logicalunit --op new --tid 1 --lun 1 --backing-store "$PWD/lun"
tgtadm --mode target --op bind --tid 1 --initiator-address ALL
# Each disk of the VM is a session of another initiator.
for id in 0 1; do
    disks+=(-blockdev "driver=iscsi,node-name=d$id,transport=tcp,portal=127.0.0.1,target=$target,lun=1,initiator-name=$target$id"
        -device "scsi-block,drive=d$id,scsi-id=$id")
done
timeout 300 qemu-system-x86_64 -m 512 -nodefaults -display none -serial file:console -no-reboot -device virtio-scsi-pci "${disks[@]}" \
    -kernel "packages/boot/vmlinuz-$version" -initrd initrd.img -append 'console=ttyS0 quiet panic=-1 cryptomgr.notests'
RUN
tr -d '\r' <console | grep '^[a-z ]*: write' | tee output
diff - output <<END
before the reservation: write back
found while reserved: write through
registered and writing: write through
rescanned: write back
END
