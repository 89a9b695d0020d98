#!/bin/bash
# libvirt 9.0.0 deletes an internal snapshot but reports a failure, if a child snapshot lacks one of
# its disks.
#
# Needs root, Debian 12's apt sources, and libvirt-daemon-system and qemu-system-x86.
# Output with QEMU 10.0.2:
#   error: Failed to delete snapshot parent
#   error: invalid argument: disk 'vdb' not found in domain
#   left in libvirt: child; left in the disk: child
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

echo "<domain type='qemu'><name>vm</name><memory>65536</memory><os><type>hvm</type></os></domain>" >vm.xml
virsh -q define vm.xml
for disk in vda vdb; do
    qemu-img create -q -f qcow2 $disk 1M
    virsh -q attach-disk vm "$dir/$disk" $disk --subdriver qcow2 --config
done
virsh -q snapshot-create-as vm parent
virsh -q detach-disk vm vdb --config
virsh -q snapshot-create-as vm child
virsh -q snapshot-delete vm parent && exit 1
known=$(virsh -q snapshot-list vm --name)
stored=$(qemu-img snapshot -l vda | awk 'NR > 2 { print $2 }')
echo "left in libvirt: $known; left in the disk: $stored"
[ "$known $stored" = "child child" ]
