#!/bin/bash
# Verifies the systemd units given as arguments and checks their exposure against THRESHOLD.
#
# The units refer to installed binaries, so they are checked in a scratch root with stubs.
set -euo pipefail

# Maximum exposure, from 0 (fully sandboxed) to 10 (plain root).
THRESHOLD=${THRESHOLD:-2.5}

[ $# -gt 0 ] || { echo "check-units: no units to check" >&2; exit 1; }

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir -p "$root"/{etc/systemd/system,usr/lib/systemd,usr/bin}
cp -r /usr/lib/systemd/system "$root/usr/lib/systemd/"
ln -s usr/lib "$root/lib"
ln -s usr/bin "$root/bin"

for unit in "$@"; do
    cp "$unit" "$root/etc/systemd/system/"
    sed -n 's/^Exec[A-Za-z]*=[-@:+!]*\(\/[^ ]*\).*/\1/p' "$unit" | while read -r program; do
        mkdir -p "$root$(dirname "$program")"
        [ -e "$root$program" ] || install -m 755 /bin/true "$root$program"
    done
done

for unit in "$@"; do
    name=$(basename "$unit")
    systemd-analyze verify --root="$root" --man=no "$name"
    # The threshold is given in tenths.
    systemd-analyze security --root="$root" --offline=true --no-pager \
        --threshold="$(awk -v t="$THRESHOLD" 'BEGIN { print int(t * 10) }')" "$name" | tail -1
done
