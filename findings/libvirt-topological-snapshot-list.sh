#!/bin/bash
# libvirt 9.0.0 cannot list a domain's snapshots in topological order while it takes one. The plain
# listing works at the same moment.
#
# Needs root, Debian 12's apt sources, and libvirt-daemon-system and qemu-system-x86.
# Output with QEMU 10.0.2:
#   plain: 1
#   topological: libvirt: error : name in virGetDomainSnapshot must not be NULL -1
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

echo "<domain type='qemu'><name>vm</name><memory>524288</memory><os><type>hvm</type></os>
    <features><acpi/></features></domain>" >vm.xml
virsh -q define vm.xml
qemu-img create -q -f qcow2 vda 1M
virsh -q attach-disk vm "$dir/vda" vda --subdriver qcow2 --config
virsh -q start vm
# Pausing QEMU for a few seconds keeps the snapshot in progress.
pkill -STOP qemu-system
virsh -q snapshot-create-as vm first &
sleep 3
# virsh hides the error, so call the library. 1024 is VIR_DOMAIN_SNAPSHOT_LIST_TOPOLOGICAL.
list() {
    python3 - "$1" 2>&1 <<'PYTHON'
import ctypes, sys
virt, pointer = ctypes.CDLL("libvirt.so.0"), ctypes.c_void_p
virt.virConnectOpen.restype = virt.virDomainLookupByName.restype = pointer
domain = virt.virDomainLookupByName(pointer(virt.virConnectOpen(None)), b"vm")
print(virt.virDomainListAllSnapshots(pointer(domain), ctypes.byref(pointer()), int(sys.argv[1])))
PYTHON
}
plain=$(list 0)
topological=$(list 1024 | xargs)
pkill -CONT qemu-system
wait
virsh -q destroy vm
printf 'plain: %s\ntopological: %s\n' "$plain" "$topological"
[[ $plain = 1 && $topological = *"must not be NULL"* ]]
