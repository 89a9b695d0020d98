#!/bin/bash
# Builds a bootable Debian guest with cloud-init and an SSH server, like the official cloud image:
#
#   debian-guest.sh DIR      writes vmlinuz, initrd.img, root.raw and disk.raw to DIR, unless they are up to date
#
# After cloud-init has run, the guest prints its hostname and SSH keys on the serial console. Needs root,
# debootstrap, mke2fs, sfdisk and GRUB; takes several minutes and 3 GB.
set -euo pipefail

DIR=$1
# debootstrap cannot resolve the virtual package that python3-cffi-backend provides.
PACKAGES=systemd-sysv,udev,linux-image-cloud-amd64,cloud-init,openssh-server,ifupdown,isc-dhcp-client,python3-cffi-backend
DISK_MB=1500

if cmp -s "$0" "$DIR/stamp"; then exit 0; fi
mkdir -p "$DIR"
root=$(mktemp -d "$DIR/root.XXXXXX")
trap 'rm -rf --one-file-system "$root"' EXIT
mkdir -p "$DIR/packages"
debootstrap --variant=minbase --include="$PACKAGES" --cache-dir="$(realpath "$DIR/packages")" \
    bookworm "$root" >"$DIR/log" 2>&1 ||
    { tail -n 20 "$DIR/log" "$root/debootstrap/debootstrap.log" >&2; exit 1; }

cat >"$root/etc/systemd/system/print-identity.service" <<'UNIT'
[Unit]
After=cloud-init.service
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'echo "NOVACRON CLOUD-INIT $(hostname) $(cat /home/debian/.ssh/authorized_keys)" >/dev/ttyS0'
[Install]
WantedBy=multi-user.target
UNIT
mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
ln -s ../print-identity.service "$root/etc/systemd/system/multi-user.target.wants/"

rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/* "$root"/usr/share/{doc,man,locale}
cp "$root"/boot/vmlinuz-* "$DIR/vmlinuz"
cp "$root"/boot/initrd.img-* "$DIR/initrd.img"
rm -f "$DIR/root.raw"
mke2fs -q -t ext4 -d "$root" "$DIR/root.raw" "${DISK_MB}M"

# The bootable disk has GRUB in its first MiB, followed by the root partition.
cat >"$DIR/grub.cfg" <<'CONF'
linux (hd0,msdos1)/vmlinuz root=/dev/vda1 rw console=ttyS0 no_timer_check
initrd (hd0,msdos1)/initrd.img
boot
CONF
grub-mkimage -O i386-pc -p / -c "$DIR/grub.cfg" -o "$DIR/core.img" biosdisk part_msdos ext2 linux
cat /usr/lib/grub/i386-pc/boot.img "$DIR/core.img" >"$DIR/disk.raw"
dd if="$DIR/root.raw" of="$DIR/disk.raw" bs=1M seek=1 conv=sparse status=none
printf 'label: dos\nstart=2048, bootable\n' | sfdisk --quiet --wipe never "$DIR/disk.raw"
cp "$0" "$DIR/stamp"
