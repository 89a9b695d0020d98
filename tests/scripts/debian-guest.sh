#!/bin/bash
# Builds a Debian guest image with cloud-init and an SSH server:
#
#   tests/scripts/debian-guest.sh DIR      makes DIR/vmlinuz, DIR/initrd.img and DIR/root.raw
#
# After cloud-init, the guest prints its hostname and SSH key on the serial console. Needs root, debootstrap and
# mke2fs; takes some minutes and 3 GB.
set -euo pipefail

DIR=$1
# debootstrap cannot resolve the virtual package through which python3-cryptography needs cffi.
PACKAGES=systemd-sysv,udev,linux-image-cloud-amd64,cloud-init,openssh-server,python3-cffi-backend
DISK_MB=1500

mkdir -p "$DIR"
root=$(mktemp -d "$DIR/root.XXXXXX")
trap 'rm -rf --one-file-system "$root"' EXIT
mkdir -p "$DIR/packages"
debootstrap --variant=minbase --include="$PACKAGES" --cache-dir="$(realpath "$DIR/packages")" \
    bookworm "$root" >"$DIR/log" 2>&1 ||
    { tail -n 20 "$DIR/log" "$root/debootstrap/debootstrap.log" >&2; exit 1; }

cat >"$root/etc/systemd/system/report-identity.service" <<'UNIT'
[Unit]
After=cloud-init.service
[Service]
Type=oneshot
ExecStart=/bin/sh -c 'echo "NOVACRON CLOUD-INIT $(hostname) $(cat /home/debian/.ssh/authorized_keys)" >/dev/ttyS0'
[Install]
WantedBy=multi-user.target
UNIT
mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
ln -s ../report-identity.service "$root/etc/systemd/system/multi-user.target.wants/"

rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/* "$root"/usr/share/{doc,man,locale}
cp "$root"/boot/vmlinuz-* "$DIR/vmlinuz"
cp "$root"/boot/initrd.img-* "$DIR/initrd.img"
rm -f "$DIR/root.raw"
mke2fs -q -t ext4 -d "$root" "$DIR/root.raw" "${DISK_MB}M"
