#!/bin/bash
# Builds a raw disk that boots the test guest, with a shell on its serial and VGA consoles.
#
#   shell-disk.sh GUEST_DIR DISK
set -euo pipefail
guest=$1 disk=$2

# 20 MiB of FAT without a partition table.
mformat -C -i "$disk" -t 40 -h 16 -s 63 ::
mcopy -i "$disk" "$guest/vmlinuz" "$guest/initrd.img" ::
mcopy -i "$disk" - ::syslinux.cfg <<END
DEFAULT linux
LABEL linux
LINUX vmlinuz
INITRD initrd.img
APPEND $(cat "$guest/cmdline") shell=1
END
syslinux --install "$disk"
