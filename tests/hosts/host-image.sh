#!/bin/bash
# Turns a root directory of debian-root.sh into a disk, and prints the directory that holds both. It adds
# only an SSH key, fstab and network addresses, masks three daemons that need hardware, and disables ZFS and
# the SAN clients. Needs root.
#
#   host-image.sh bookworm|trixie
set -euo pipefail

root=$("$(dirname "$0")/debian-root.sh" "$1")
dir=${root%/*}
if ! cmp -s "$0" "$dir/image.stamp"; then
    [ -e "$dir/key" ] || ssh-keygen -q -t ed25519 -N '' -C test -f "$dir/key"
    install -D -m 600 "$dir/key.pub" "$root/root/.ssh/authorized_keys"
    echo '/dev/vda / ext4 errors=remount-ro 0 1' >"$root/etc/fstab"
    # The name comes from the kernel command line, and each host generates its own machine id.
    rm -f "$root/etc/hostname" "$root/var/lib/dbus/machine-id"
    : >"$root/etc/machine-id"
    : >"$root/etc/resolv.conf"
    printf '127.0.0.1 localhost\n192.0.2.1 h1\n192.0.2.2 h2\n192.0.2.3 h3\n' >"$root/etc/hosts"
    cat >"$root/etc/network/interfaces.d/lan" <<'END'
auto enp0s2
iface enp0s2 inet manual
    up ip address add "192.0.2.$(hostname | tr -dc 0-9)/24" dev enp0s2
    up ip route add default via 192.0.2.254
END
    # Only the clients of ipmitool, NUT and smartmontools are needed.
    for unit in ipmievd nut-monitor smartmontools; do ln -sf /dev/null "$root/etc/systemd/system/$unit.service"; done
    # Loading ZFS and the SAN clients slows down every boot. The tests that need them enable them again.
    rm -f "$root"/etc/systemd/system/*.wants/{zfs.target,open-iscsi.service,multipathd.*,nvm*}
    rm -f "$dir/disk.raw"
    mkfs.ext4 -q -E lazy_itable_init=0 -d "$root" "$dir/disk.raw" 24G >&2
    cp "$0" "$dir/image.stamp"
fi
echo "$dir"
