#!/bin/bash
# With `rs-discard-granularity`, a resynchronisation discards empty blocks instead of sending them, which keeps a thin
# volume thin. Linux 6.1.0-50-amd64 gives thin volumes a discard limit of 16 GiB. Its DRBD 8.4.11 then attaches without
# an error, but turns the option off. It keeps the option once the volume's limit is lowered to 1 GiB.
#
# Output seen:
#   limit 17179869184: rs-discard-granularity 0
#   limit 1073741824: rs-discard-granularity 65536
#
# Needs root, mmdebstrap, cpio, QEMU, and a Debian mirror in apt's sources. The kernel runs in a VM without a network.
set -euo pipefail
version=6.1.0-50-amd64
utils=9.22.0-1
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
chmod 755 "$work"
cd "$work"
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
# shellcheck disable=SC2016
security=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian-Security' | sed -n 1p)
extract() {
    mmdebstrap --quiet --variant=extract --aptopt='Acquire::Check-Valid-Until "false"' --include="$2" \
        bookworm "$1" "deb $mirror bookworm main" "deb $security bookworm-security main"
}
extract kernel "linux-image-$version"
extract root "drbd-utils=$utils,dmsetup,busybox-static"
mkdir -p root/{dev,proc,sys,run/lock,var/lib/drbd}
depmod --basedir kernel "$version"
for module in crc32c_generic brd loop dm_thin_pool drbd; do
    modprobe --config /dev/null --dirname kernel --set-version "$version" --show-depends $module
done | awk '$1 == "insmod" && !/intel/ && !seen[$2]++ { print 100 + NR, $2 }' | while read -r number file; do cp "$file" "root/$number.ko"; done

cat >root/init <<'INIT'
#!/bin/busybox sh
/bin/busybox --install /bin
export DM_DISABLE_UDEV=1 PATH=/sbin:/usr/sbin:/bin
mount -t devtmpfs dev /dev; mount -t sysfs sys /sys; mount -t proc proc /proc
for module in /*.ko; do insmod "$module"; done
# A loop device has discards. Without them below it, a thin volume's limit can only be set to 0.
truncate -s 8M /data
losetup /dev/loop0 /data
dmsetup create pool --table '0 16384 thin-pool /dev/ram0 /dev/loop0 128 0'
dmsetup message pool 0 create_thin 0
dmsetup create thin --table '0 8192 thin /dev/dm-0 0'
drbdsetup new-resource test
drbdsetup new-minor test 0 0
limit=/sys/block/dm-1/queue/discard_max_bytes
for bytes in '' 1073741824; do
    [ -z "$bytes" ] || echo $bytes >$limit
    drbdmeta --force 0 v08 /dev/ram2 flex-external create-md
    drbdsetup attach 0 /dev/dm-1 /dev/ram2 flexible --rs-discard-granularity=65536
    echo "limit $(cat $limit): rs-discard-granularity $(drbdsetup show --show-defaults test | sed -n 's/.*rs-discard-granularity[^0-9]*\([0-9]*\).*/\1/p')"
    drbdsetup detach 0
done
poweroff -f
INIT
chmod +x root/init
(cd root && find . | cpio --quiet -o -H newc) >initrd.img
timeout 300 qemu-system-x86_64 -m 1024 -nodefaults -display none -serial file:console -no-reboot -initrd initrd.img \
    -kernel "kernel/boot/vmlinuz-$version" -append 'console=ttyS0 quiet loglevel=0 panic=-1 cryptomgr.notests'
tr -d '\r' <console | grep '^limit' | tee output
diff - output <<END
limit 17179869184: rs-discard-granularity 0
limit 1073741824: rs-discard-granularity 65536
END
