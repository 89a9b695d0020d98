#!/bin/bash
# Prints a value for LIBGUESTFS_PATH: a libguestfs appliance that it builds on first use. libguestfs
# would build one by itself, but only on a machine with an installed kernel.
set -euo pipefail
kernel=$("$(dirname "$0")/kernel.sh")
appliance=${kernel%/*}/appliance
exec 9>"$appliance.lock"
flock 9
if [ ! -e "$appliance/README.fixed" ]; then
    # supermin needs this directory even if the modules are elsewhere.
    mkdir -p /lib/modules
    # The appliance's modprobe needs the binary indexes of kmod.
    work=$(mktemp -d -p "${kernel%/*}")
    trap 'rm -rf "$work"' EXIT
    cp -al "$kernel/lib" "$work"
    /usr/sbin/depmod -b "$work" "$(ls "$work/lib/modules")"
    SUPERMIN_KERNEL=$(echo "$kernel"/boot/vmlinuz-*) SUPERMIN_MODULES=$(echo "$work"/lib/modules/*) \
        supermin --build --copy-kernel --format ext2 -o "$appliance" /usr/lib/*/guestfs/supermin.d >&2
    touch "$appliance/README.fixed"
fi
echo "$appliance"
