#!/bin/bash
# Builds a Debian guest as another hypervisor would have it: its initramfs has no driver but AHCI.
#
#   sata-guest.sh DIR      writes the bootable disk.raw to DIR, unless it is up to date
#
# The guest prints the device of its root file system on the serial console. Needs root; takes some minutes.
set -euo pipefail

dir=$1 uuid=6e6f7661-6372-4f6e-8000-000000000001
if cmp -s "$0" "$dir/stamp"; then exit 0; fi
mkdir -p "$dir"
root=$(mktemp -d "$dir/root.XXXXXX")
trap 'rm -rf --one-file-system "$root"' EXIT
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
# shellcheck disable=SC2016 # mmdebstrap passes the root directory
mmdebstrap --variant=apt --aptopt='Acquire::Check-Valid-Until "false"' \
    --include=systemd-sysv,udev,kmod,e2fsprogs,initramfs-tools,linux-image-amd64,grub-pc-bin,grub2-common \
    --setup-hook='mkdir -p "$1/etc/initramfs-tools/conf.d"; echo MODULES=list >"$1/etc/initramfs-tools/conf.d/modules"' \
    --customize-hook='printf "ahci\nsd_mod\next4\ncrc32c\n" >>"$1/etc/initramfs-tools/modules"; chroot "$1" update-initramfs -u' \
    bookworm "$root" "$mirror" >"$dir/log" 2>&1 || { tail -n 20 "$dir/log" >&2; exit 1; }
if chroot "$root" sh -c 'lsinitramfs /boot/initrd.img-*' | grep virtio >&2; then exit 1; fi

echo "UUID=$uuid / ext4 defaults 0 0" >"$root/etc/fstab"
cat >"$root/etc/rc.local" <<'END'
#!/bin/sh
echo "NOVACRON ROOT $(findmnt -no SOURCE /)" >/dev/ttyS0
END
chmod +x "$root/etc/rc.local"
options="console=ttyS0 no_timer_check cryptomgr.notests quiet"
printf 'GRUB_TIMEOUT=0\nGRUB_CMDLINE_LINUX="%s"\n' "$options" >"$root/etc/default/grub"
mkdir -p "$root/boot/grub"
cp -r "$root/usr/lib/grub/i386-pc" "$root/boot/grub"
version=$(ls "$root/lib/modules")
cat >"$root/boot/grub/grub.cfg" <<END
set timeout=0
menuentry Debian {
    linux /boot/vmlinuz-$version root=UUID=$uuid ro $options
    initrd /boot/initrd.img-$version
}
END
chroot "$root" grub-mkimage -O i386-pc -p '(,msdos1)/boot/grub' biosdisk part_msdos ext2 >"$dir/core.img"
# GRUB is in the first MiB, followed by the root partition.
cat "$root/usr/lib/grub/i386-pc/boot.img" "$dir/core.img" >"$dir/disk.raw"
truncate -s 1537M "$dir/disk.raw"
mke2fs -q -F -t ext4 -U "$uuid" -E offset=1048576,nodiscard -d "$root" "$dir/disk.raw" 1536M
printf 'label: dos\nstart=2048, bootable\n' | sfdisk --quiet --wipe never "$dir/disk.raw"
cp "$0" "$dir/stamp"
