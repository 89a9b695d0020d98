#!/bin/bash
# Debian 12's OVMF (ovmf 2022.11-6+deb12u2) cannot boot from QEMU's LSI and VMware SCSI controllers,
# which guests from VMware commonly use. QEMU accepts their `bootindex`, but the firmware tries only
# the disk on virtio-scsi, and prints nothing about the others.
#
# Needs qemu-system-x86_64 and Debian 12's apt sources. Output with QEMU 10.0.2:
#   OVMF tried to boot from: virtio-scsi-pci
set -euo pipefail
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill; rm -rf "$dir"' EXIT
cd "$dir"

apt-get -qq -o APT::Sandbox::User=root download ovmf=2022.11-6+deb12u2
dpkg-deb -x ovmf_*.deb .
models=(lsi53c895a mptsas1068 pvscsi virtio-scsi-pci)
devices=()
for n in "${!models[@]}"; do
    truncate -s 1M "disk$n"
    devices+=(-device "${models[n]},id=scsi$n,addr=0x1$n" -drive "if=none,id=disk$n,format=raw,file=disk$n"
        -device "scsi-hd,bus=scsi$n.0,drive=disk$n,bootindex=$n")
done
timeout 300 qemu-system-x86_64 -machine q35 -nodefaults -display none -serial file:console "${devices[@]}" \
    -drive if=pflash,format=raw,readonly=on,file=usr/share/OVMF/OVMF_CODE_4M.fd \
    -drive if=pflash,format=raw,file=usr/share/OVMF/OVMF_VARS_4M.fd 2>qemu.log &
# The firmware starts its shell after it has tried every disk that it found.
until grep -qs 'EFI Internal Shell' console; do
    kill -0 $!
    sleep 1
done

tried=
for n in "${!models[@]}"; do
    if grep -q "failed to load .*Pci(0x1$n,0x0)" console; then tried+=" ${models[n]}"; fi
done
echo "OVMF tried to boot from:$tried"
[ "$tried" = " virtio-scsi-pci" ]
