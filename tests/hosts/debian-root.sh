#!/bin/bash
# Installs a Debian release with its kernel, libvirt and QEMU, and prints the root directory. No setting
# differs from the packages' defaults. Needs root; takes three minutes, or ten with ZFS, and is cached for a week.
#
#   debian-root.sh bookworm|trixie|sid
set -euo pipefail

release=$1
root=$(realpath -m "$(dirname "$0")/../../target/hosts")/$release/root
packages=(libvirt-daemon-system libvirt-clients qemu-system-x86 qemu-utils ovmf swtpm-tools dnsmasq-base nftables iproute2
    conntrack wireguard-tools libguestfs0 libnbd0 ca-certificates curl e2fsprogs procps busybox-static cpio)
# Unstable is never booted. It only supplies the newest libvirt and QEMU.
[ "$release" = sid ] || packages+=(linux-image-amd64 systemd-sysv dbus libpam-systemd udev kmod apparmor ifupdown
    openssh-server sudo iputils-ping nfs-common ceph-common qemu-block-extra dpkg-repack ipmitool nut-client tpm2-tools
    fdisk lvm2 thin-provisioning-tools mdadm smartmontools drbd-utils open-iscsi multipath-tools nvme-cli sg3-utils)
# ZFS is compiled during its installation, so only one release gets it.
[ "$release" != trixie ] || packages+=(linux-headers-amd64 zfs-dkms zfsutils-linux virtiofsd)

stamp=$root.packages
if [ "$(cat "$stamp" 2>/dev/null)" != "${packages[*]}" ] || [ -n "$(find "$stamp" -mtime +7)" ]; then
    # shellcheck disable=SC2016 # apt expands the field
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    [ -n "$mirror" ] || { echo "cannot install Debian $release: apt knows no mirror; run apt-get update" >&2; exit 1; }
    echo "installing Debian $release" >&2
    rm -rf --one-file-system "${root%/*}"
    mkdir -p "${root%/*}"
    # The index of unstable expires within a week, and a mirror may be older. Signatures are still checked.
    mmdebstrap --variant=apt --components=main,contrib --aptopt='Acquire::Check-Valid-Until "false"' \
        --include="${packages[*]}" "$release" "$root" "$mirror" >"$root.log" 2>&1 ||
        { tail -n 20 "$root.log" >&2; exit 1; }
    echo "${packages[*]}" >"$stamp"
fi
echo "$root"
