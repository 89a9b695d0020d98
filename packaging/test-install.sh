#!/bin/bash
# Tests the packages in a Debian 12 container with its own systemd and network, by running
# tests/install.sh there. Needs root, debootstrap and systemd-nspawn.
#
#   packaging/test-install.sh [URI]     hypervisor URI: qemu:///system (the default), sim://
#   packaging/test-install.sh --migration  live-migrates a VM between two containers instead
#
# The base system is cached in target/nspawn/base; the packages are those in target/debian.
set -euo pipefail
cd "$(dirname "$0")/.."

HYPERVISOR=${1:-qemu:///system}
ls target/debian/novacron*.deb >/dev/null || { echo "test-install: run packaging/build-debs.sh first" >&2; exit 1; }
HOSTS=(h1)
if [ "${1:-}" = --migration ]; then
    SCRIPT=packaging/tests/migration.sh GUEST=target/lab/guest HOSTS=(h1 h2)
else
    SCRIPT=packaging/tests/install.sh GUEST=target/lab/guest
fi
[ -e $GUEST/vmlinuz ] || { echo "test-install: run 'make lab-guest' first" >&2; exit 1; }

. packaging/tests/containers.sh

# Creates the container $1 with the optional address $2. It runs the test when it boots.
prepare() {
    local root=$RUN/$1
    container_create "$@"
    mkdir -p "$root/novacron-test/packages"
    cp target/debian/novacron*.deb "$root/novacron-test/packages"
    cp packaging/tests/helpers.sh "$root/novacron-test"
    cp $SCRIPT "$root/novacron-test/run.sh"
    cat >"$root/etc/systemd/system/novacron-test.service" <<UNIT
[Unit]
After=basic.target libvirtd.service dbus.service systemd-logind.service
[Service]
Type=oneshot
ExecStart=/bin/bash -c '/novacron-test/run.sh $HYPERVISOR >/novacron-test/log 2>&1; echo \$? >/novacron-test/status'
ExecStopPost=/bin/systemctl --no-block poweroff
TimeoutStartSec=$LIMIT
[Install]
WantedBy=multi-user.target
UNIT
    mkdir -p "$root/etc/systemd/system/multi-user.target.wants"
    ln -s ../novacron-test.service "$root/etc/systemd/system/multi-user.target.wants/novacron-test.service"
    : >"$root/novacron-test/log"
}

mkdir "$RUN/shared"
for host in "${HOSTS[@]}"; do
    if [ ${#HOSTS[@]} = 1 ]; then prepare "$host"; else prepare "$host" "192.0.2.${host#h}"; fi
done
for host in "${HOSTS[@]}"; do
    container_boot "$host" --bind-ro="$PWD/$GUEST:/novacron-test/guest" --bind="$RUN/shared:/novacron-test/shared"
done
tail -f --pid="${CONTAINER_JOBS[h1]}" "$RUN/h1/novacron-test/log" | grep --line-buffered -E '^(step|FAILED|PASSED)' || true
wait
for host in "${HOSTS[@]}"; do CONTAINER_JOBS[$host]=; done

failed=
for host in "${HOSTS[@]}"; do
    status=$(cat "$RUN/$host/novacron-test/status" 2>/dev/null || echo none)
    [ "$status" != 0 ] || continue
    echo "test-install: $host FAILED (status $status); the end of its log and of its console:" >&2
    tail -160 "$RUN/$host/novacron-test/log" >&2
    tail -20 "$RUN/$host/console" >&2
    failed=yes
done
[ -z "$failed" ] || exit 1
echo "test-install: passed with $HYPERVISOR"
