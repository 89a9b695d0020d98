#!/bin/bash
# Holds each unit to a ceiling of its own on systemd's scale of exposure, from 0 (locked away) to
# 10 (plain root). The ceilings are what was measured with systemd 252, and a tenth for rounding;
# whoever opens a unit further raises its ceiling here and says why.
set -euo pipefail
cd "$(dirname "$0")/.."

check() {
    local complaints
    # systemd-analyze only mumbles about keys that it does not know, and a misspelt guard is none.
    if ! { complaints=$(THRESHOLD=$1 packaging/verify-unit.sh "packaging/systemd/$2" 2>&1 >&3 3>&-); } 3>&1; then
        printf '%s\n' "$complaints" "check-units: $2 is not valid, or above its ceiling of $1" >&2
        return 1
    fi
    if [ -n "$complaints" ]; then
        printf '%s\n' "$complaints" >&2
        return 1
    fi
}

# Reaches the network, nothing else.
check 1.1 novacron-controlplane.service
# As the member; and is root by id, sees /dev/kvm and all of /proc, and reads disks wherever they are.
check 2.3 novacron-agent.service
# May end any process and feed a watchdog, and reaches nothing else.
check 1.5 novacron-guard.service
