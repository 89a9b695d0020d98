#!/bin/bash
# Builds a raw disk that boots the test guest, which then runs tests/guest/journal.
#
#   journal-disk.sh KERNEL INITRD CMDLINE DISK
set -euo pipefail
kernel=$1 initrd=$2 cmdline=$3 disk=$4

extra=$(mktemp -d)
trap 'rm -r "$extra"' EXIT
install -D -m 755 "$(dirname "$0")/../../guest/journal" "$extra/bin/work"
mformat -C -i "$disk" -t 64 -h 16 -s 32 ::
mcopy -i "$disk" "$kernel" ::vmlinuz
mcopy -i "$disk" "$initrd" ::initrd.img
(cd "$extra" && echo bin/work | cpio --quiet -o -H newc) | mcopy -i "$disk" - ::journal.img
mcopy -i "$disk" - ::syslinux.cfg <<END
DEFAULT linux
LABEL linux
LINUX vmlinuz
INITRD initrd.img,journal.img
APPEND $cmdline work=1
END
syslinux --install "$disk"
