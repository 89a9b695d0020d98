#!/bin/bash
# Builds a small guest from Debian's cloud kernel, BusyBox and the real QEMU guest agent, and prints its
# directory. That holds vmlinuz, initrd.img and cmdline; root.raw, an ext4 disk with the file `filler`;
# and uefi.raw, which boots the same system through Debian's signed shim and GRUB.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
dir=$(realpath -m "$here/../../target/hosts/guest")
echo "$dir"
exec >&2
if cat "$here"/guest-{image.sh,init} | cmp -s - "$dir/stamp"; then exit; fi

kernel=$("$here/../scripts/lab/kernel.sh")
rm -rf "$dir"
mkdir -p "$dir"/{root/{bin,dev,disk,etc,proc,sbin,sys,tmp,var/run},content,esp/EFI/{BOOT,debian}}
cd "$dir"
apt-get -qq -o APT::Sandbox::User=root download qemu-guest-agent shim-signed grub-efi-amd64-signed
for package in *.deb; do dpkg-deb -x "$package" packages; done

cp "$kernel"/boot/vmlinuz-* vmlinuz
cp "$(command -v busybox)" packages/usr/sbin/qemu-ga "$here/../guest/network" root/bin
cp "$here/guest-init" root/init
chmod +x root/init root/bin/*
# QEMU depends on the same libraries, so this machine has them.
ldd root/bin/qemu-ga | grep -o '/[^ ]*' | xargs cp -L --parents -t root
modules=$(cd "$kernel" && echo lib/modules/*)
mkdir -p "root/$modules"
grep -E '/(virtio_(pci|blk|net|console|balloon)|pvpanic-mmio)\.ko[^ ]*:' "$kernel/$modules/modules.dep" |
    tr -d : | tr ' ' '\n' | sort -u | (cd "$kernel/$modules" && xargs cp --parents -t "$dir/root/$modules" modules.dep)
(cd root && find . | cpio --quiet -o -H newc) >initrd.img
# Self-tests and hardening are slow under emulation.
echo console=ttyS0 quiet no_timer_check cryptomgr.notests mitigations=off init_on_alloc=0 nokaslr noreplace-smp \
    rodata=off nowatchdog initcall_blacklist=init_blk_tracer,tracer_init_tracefs,trace_eval_init,init_kprobe_trace >cmdline

head -c 2M /dev/urandom >content/filler
mkfs.ext4 -q -b 4096 -d content root.raw 64M

cp packages/usr/lib/shim/shimx64.efi.signed esp/EFI/BOOT/BOOTX64.EFI
cp packages/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed esp/EFI/BOOT/grubx64.efi
printf 'linux /vmlinuz %s\ninitrd /initrd.img\nboot\n' "$(cat cmdline)" >esp/EFI/debian/grub.cfg
mformat -C -i uefi.raw -t 96 -h 16 -s 63 ::
mcopy -s -i uefi.raw esp/EFI vmlinuz initrd.img ::
cat "$here"/guest-{image.sh,init} >stamp
