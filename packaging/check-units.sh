#!/bin/bash
# Checks each unit's `systemd-analyze security` exposure, from 0 (fully sandboxed) to 10 (plain
# root). Each limit is the value measured with systemd 252, plus 0.1 for rounding. When relaxing a
# sandbox, raise its limit here and give the reason.
set -euo pipefail
cd "$(dirname "$0")/.."

check() {
    local complaints
    # systemd-analyze only warns about unknown keys, but a misspelled sandbox option must fail.
    if ! { complaints=$(THRESHOLD=$1 packaging/verify-unit.sh "packaging/systemd/$2" 2>&1 >&3 3>&-); } 3>&1; then
        printf '%s\n' "$complaints" "check-units: $2 is not valid, or above its ceiling of $1" >&2
        return 1
    fi
    if [ -n "$complaints" ]; then
        printf '%s\n' "$complaints" >&2
        return 1
    fi
}

# Needs only network access.
check 1.1 novacron-controlplane.service
# Runs as root, with access to the network, /dev/kvm and /proc, and can read any disk file and
# change the owner of disks in shared directories. It can write to a pool in any data directory.
check 2.6 novacron-agent.service
# Needs only network access and /proc.
check 1.2 novacron-cloud-agent.service
# Can kill any process and feed a watchdog; has no network access.
check 1.5 novacron-fencer.service
# Runs dpkg, so it has no sandbox.
check 9.0 novacron-updater.service
# Can configure the network, and start and signal dnsmasq as another user.
check 2.8 novacron-network.service
# Runs QEMU as a temporary user, with access to /dev/kvm and to no network.
check 1.2 novacron-files@.service
# Can read every drive, and send commands to drives and the device mapper. Has no network access.
check 2.0 novacron-drives@.service
# Can change every drive and load kernel modules, as LVM and ZFS do. Configures DRBD in the host's network
# namespace, but cannot open an IP socket.
check 3.8 novacron-pools@.service
# Runs the hooks of other packages, so it has hardly any sandbox.
check 9.0 novacron-initramfs.service
