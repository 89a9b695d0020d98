#!/bin/bash
# QEMU 7.2 (Debian 12) puts the state of a user-mode network backend into the migration stream. The
# guest cannot see the backend, yet the stream does not load in a QEMU that has the same devices and
# another backend, even if the guest has never run. The opposite direction works.
#
# Needs the libraries and firmware of qemu-system-x86, and Debian 12's apt sources. Output:
#   hubport to user: loaded
#   user to hubport: Unknown savevm section or instance 'slirp'
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

version=$(apt-cache madison qemu-system-x86 | awk '$3 ~ /^1:7\.2/ && !found++ { print $3 }')
apt-get -qq -o APT::Sandbox::User=root download "qemu-system-x86=$version" "qemu-system-common=$version" libfuse3-3
for deb in *.deb; do dpkg-deb -x "$deb" .; done
export QEMU_MODULE_DIR=$dir/usr/lib/x86_64-linux-gnu/qemu LD_LIBRARY_PATH=$dir/lib/x86_64-linux-gnu

qemu() {
    timeout 60 usr/bin/qemu-system-x86_64 -L /usr/share/seabios -L /usr/share/qemu -nodefaults -display none -m 16 -S \
        -monitor stdio -device virtio-net-pci,netdev=net,romfile= -netdev "$1,id=net" "${@:2}" 2>&1
}
migrate() {
    { echo 'migrate "exec:cat >stream"'; sleep 5; echo quit; } | qemu "$1" >/dev/null
    { sleep 5; echo 'info migrate'; echo quit; } | qemu "$2" -incoming 'exec:cat stream' >log || true
    grep -o "Unknown savevm section or instance 'slirp'" log || { grep -q completed log && echo loaded; }
}
there=$(migrate hubport,hubid=0 user,restrict=on)
back=$(migrate user,restrict=on hubport,hubid=0)
printf 'hubport to user: %s\nuser to hubport: %s\n' "$there" "$back"
[ "$there" = loaded ] && [ "$back" != loaded ]
