#!/bin/bash
# libvirt 9.0.0 reports success when it deletes an internal snapshot of an active UEFI domain, but
# removes only its metadata. The snapshot stays in the qcow2 disk. With a BIOS, it is removed.
#
# Needs root, Debian 12's apt sources, and libvirt-daemon-system, ovmf and qemu-system-x86.
# Output with QEMU 10.0.2:
#   snapshots left in the disk: 0 with BIOS, 1 with UEFI
set -euo pipefail
[ $$ = 1 ] || exec unshare --mount --pid --fork --mount-proc bash "$0"
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

apt-get -qq -o APT::Sandbox::User=root download libvirt{0,-daemon,-daemon-driver-qemu}=9.0.0-4+deb12u2
for deb in *.deb; do dpkg-deb -x "$deb" .; done
export LD_LIBRARY_PATH=$dir/usr/lib/x86_64-linux-gnu LIBVIRT_DEFAULT_URI=qemu:///system
for private in /run /etc/libvirt /var/{lib,log,cache}/libvirt; do mount -t tmpfs none $private; done
echo 'auth_unix_rw = "none"' >/etc/libvirt/libvirtd.conf
printf '%s\n' {user,group}'="root"' 'stdio_handler="file"' 'security_driver="none"' \
    {namespaces,cgroup_controllers}'=[]' 'remember_owner=0' >/etc/libvirt/qemu.conf
LIBVIRT_DRIVER_DIR=$LD_LIBRARY_PATH/libvirt/connection-driver usr/sbin/libvirtd --daemon

# Prints the number of snapshots left in the disk of a domain $1 whose <os> has the attribute $2.
left() {
    qemu-img create -q -f qcow2 "$1.qcow2" 1M
    echo "<domain type='qemu'><name>$1</name><memory unit='MiB'>128</memory>
        <os $2><type machine='q35'>hvm</type></os><features><acpi/></features><devices><disk>
        <driver type='qcow2'/><source file='$dir/$1.qcow2'/><target dev='vda'/></disk></devices></domain>" >"$1.xml"
    for command in "define $1.xml" "snapshot-create-as $1 first" "start $1 --paused" "snapshot-delete $1 first" "destroy $1"; do
        virsh -q "$command" >&2 || return
    done
    qemu-img snapshot -l "$1.qcow2" | awk '/first/ { n++ } END { print n + 0 }'
}

bios=$(left bios '')
uefi=$(left uefi "firmware='efi'")
echo "snapshots left in the disk: $bios with BIOS, $uefi with UEFI"
[ "$bios $uefi" = "0 1" ]
