#!/bin/bash
# Tests the packages in a Debian 12 container with its own systemd and network, by running
# install-test.sh there. Needs root, debootstrap and systemd-nspawn.
#
#   packaging/test-install.sh [URI]     hypervisor URI: qemu:///system (the default), sim://
#   packaging/test-install.sh --tutorial   runs the commands of docs/tutorial.md instead
#   packaging/test-install.sh --migration  live-migrates a VM between two containers instead
#
# The base system is cached in target/nspawn/base; the packages are those in target/debian.
set -euo pipefail
cd "$(dirname "$0")/.."

HYPERVISOR=${1:-qemu:///system}
BASE=target/nspawn/base
# Time limit of the test, in seconds.
LIMIT=${LIMIT:-1800}
PACKAGES=apparmor,ca-certificates,systemd,systemd-sysv,dbus,libpam-systemd,procps,iproute2,qemu-utils,sudo,curl,openssh-client,dnsmasq-base,nftables
LIBVIRT=libnbd0,libvirt-daemon,libvirt-daemon-system,libvirt-daemon-driver-qemu,libvirt-clients,qemu-system-x86,ovmf,swtpm-tools

[ "$(id -u)" -eq 0 ] || { echo "test-install: needs root" >&2; exit 1; }
for tool in debootstrap systemd-nspawn; do
    command -v $tool >/dev/null || { echo "test-install: $tool is missing (Debian: debootstrap, systemd-container)" >&2; exit 1; }
done
ls target/debian/novacron*.deb >/dev/null || { echo "test-install: run packaging/build-debs.sh first" >&2; exit 1; }
HOSTS=(h1)
if [ "${1:-}" = --migration ]; then
    SCRIPT=packaging/tests/migration.sh GUEST=target/lab/guest HOSTS=(h1 h2)
elif [ "${1:-}" = --tutorial ]; then
    SCRIPT=tests/scripts/tutorial.sh GUEST=target/lab/debian
    tests/scripts/debian-guest.sh $GUEST
else
    SCRIPT=packaging/install-test.sh GUEST=target/lab/guest
fi
[ -e $GUEST/vmlinuz ] || { echo "test-install: run 'make demo ONCE=1' first, for its tiny guest" >&2; exit 1; }

if ! grep -qsxF "$PACKAGES,$LIBVIRT" $BASE/packages; then
    echo "test-install: making the base system (three minutes, once)" >&2
    rm -rf $BASE $BASE.new
    mkdir -p "$(dirname $BASE)"
    debootstrap --variant=minbase --include="$PACKAGES,$LIBVIRT" bookworm $BASE.new >$BASE.log 2>&1 ||
        { tail -20 $BASE.log >&2; exit 1; }
    echo "$PACKAGES,$LIBVIRT" >$BASE.new/packages
    mv $BASE.new $BASE
fi

run=$(mktemp -d -p "$PWD/target/nspawn" run.XXXXXX)
# Prefix of this run's network namespaces and cgroups.
name=novacron-install-$$

# Prints this script's cgroup in each hierarchy that systemd manages.
own_cgroups() {
    local mount
    for mount in $(findmnt -rn -o TARGET -t cgroup2); do
        echo "$mount$(sed -n 's/^0:://p' /proc/$$/cgroup)"
    done
    sed -n 's|^[0-9]*:name=systemd:|/sys/fs/cgroup/systemd|p' /proc/$$/cgroup
}

clean_up() {
    for pid in "${containers[@]}"; do kill "$pid" 2>/dev/null && wait "$pid" || true; done
    for host in "${HOSTS[@]}"; do
        ip netns delete "$name-$host" || true
        for cgroup in $(own_cgroups); do find "$cgroup/$name-$host" -type d -delete || true; done
    done
    rm -rf "$run"
}

# Creates the root file system and network namespace of the container $1.
prepare() {
    local root=$run/$1
    ip netns add "$name-$1"
    cp -a --reflink=auto $BASE "$root"
    mkdir -p "$root/novacron-test/packages"
    cp target/debian/novacron*.deb "$root/novacron-test/packages"
    cp docs/tutorial.md packaging/tests/helpers.sh "$root/novacron-test"
    cp $SCRIPT "$root/novacron-test/run.sh"
    echo "$1" >"$root/etc/hostname"
    systemd-id128 new >"$root/etc/machine-id"
    # libvirt keeps its default configuration, except where a container differs from a machine: its
    # cgroup controllers are read-only, and it shares its SMBIOS UUID with the other containers.
    echo 'cgroup_controllers = []' >>"$root/etc/libvirt/qemu.conf"
    echo 'host_uuid_source = "machine-id"' >>"$root/etc/libvirt/libvirtd.conf"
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

# Replaces the calling subshell with the container $1.
boot() {
    # Two systemd instances in one cgroup would stop each other's services.
    for cgroup in $(own_cgroups); do
        mkdir "$cgroup/$name-$1"
        echo $BASHPID >"$cgroup/$name-$1/cgroup.procs"
    done
    # The network service needs to write to the container's /proc/sys/net.
    export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
    exec timeout $((LIMIT + 60)) systemd-nspawn --quiet --bind-ro="$PWD/$GUEST:/novacron-test/guest" \
        --bind="$run/shared:/novacron-test/shared" --directory="$run/$1" --boot --register=no --keep-unit \
        --machine="$name-$1" --network-namespace-path="/run/netns/$name-$1" --capability=CAP_NET_ADMIN \
        --console=pipe --kill-signal=SIGRTMIN+3
}

containers=()
trap clean_up EXIT
mkdir "$run/shared"
for host in "${HOSTS[@]}"; do prepare "$host"; done
if [ ${#HOSTS[@]} = 2 ]; then
    ip -n "$name-h1" link add lan type veth peer name lan netns "$name-h2"
    for number in 1 2; do
        ip -n "$name-h$number" address add "192.0.2.$number/24" dev lan
        ip -n "$name-h$number" link set lan up
    done
fi
for host in "${HOSTS[@]}"; do
    boot "$host" </dev/null >"$run/$host/console" 2>&1 &
    containers+=($!)
done
tail -f --pid="${containers[0]}" "$run/h1/novacron-test/log" | grep --line-buffered -E '^(step|FAILED|PASSED)' || true
wait
containers=()

failed=
for host in "${HOSTS[@]}"; do
    status=$(cat "$run/$host/novacron-test/status" 2>/dev/null || echo none)
    [ "$status" != 0 ] || continue
    echo "test-install: $host FAILED (status $status); the end of its log and of its console:" >&2
    tail -160 "$run/$host/novacron-test/log" >&2
    tail -20 "$run/$host/console" >&2
    failed=yes
done
[ -z "$failed" ] || exit 1
echo "test-install: passed with $HYPERVISOR"
