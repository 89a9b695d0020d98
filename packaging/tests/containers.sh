# shellcheck shell=bash
# Debian 12 containers with systemd, on a private bridge. Source this file as root, from the top of
# the repository. It sets the EXIT trap, which removes everything.
#
#   container_create NAME [ADDRESS]   creates the root $RUN/NAME; ADDRESS is in 192.0.2.0/24
#   container_boot NAME [OPTION...]   starts it, also again; the options go to systemd-nspawn
#   container_wait NAME               waits until it has booted
#   container_run NAME COMMAND...     runs a command in it
#   container_kill NAME               kills all its processes at once, as a power cut does
#   lan_run COMMAND...                runs a command of this machine on the bridge, as 192.0.2.254
#
# A container is stopped after LIMIT seconds. Its console is $RUN/NAME/console.

LIMIT=${LIMIT:-1800}
BASE=target/nspawn/base
BASE_PACKAGES=apparmor,ca-certificates,systemd,systemd-sysv,dbus,libpam-systemd,procps,iproute2,qemu-utils,sudo,curl,openssh-client,dnsmasq-base,nftables,conntrack,wireguard-tools
BASE_PACKAGES+=,dpkg-repack,minisign,python3,python3-apt,openssh-server
BASE_PACKAGES+=,libnbd0,libvirt-daemon,libvirt-daemon-system,libvirt-daemon-driver-qemu,libvirt-clients,qemu-system-x86,ovmf,swtpm-tools
# Prefix of this run's network namespaces and cgroups.
RUN_NAME=novacron-test-$$
# For each container, the id of the background job that runs it.
declare -A CONTAINER_JOBS=()

# Prints this script's cgroup in each hierarchy that systemd manages.
own_cgroups() {
    local mount
    for mount in $(findmnt -rn -o TARGET -t cgroup2); do
        echo "$mount$(sed -n 's/^0:://p' /proc/$$/cgroup)"
    done
    sed -n 's|^[0-9]*:name=systemd:|/sys/fs/cgroup/systemd|p' /proc/$$/cgroup
}

remove_cgroups() {
    local cgroup
    for cgroup in $(own_cgroups); do
        [ ! -d "$cgroup/$RUN_NAME-$1" ] || find "$cgroup/$RUN_NAME-$1" -type d -delete
    done
}

# Prints the process id of the container's systemd.
container_init() {
    local nspawn
    nspawn=$(pgrep -P "${CONTAINER_JOBS[$1]}") && pgrep -x -P "$nspawn" systemd
}

lan_run() { ip netns exec "$RUN_NAME" "$@"; }

container_create() {
    local root=$RUN/$1 namespace=$RUN_NAME-$1
    CONTAINER_JOBS[$1]=
    ip netns add "$namespace"
    if [ -n "${2:-}" ]; then
        ip -n "$RUN_NAME" link add "to-$1" up master bridge0 type veth peer name lan netns "$namespace"
        ip -n "$namespace" address add "$2/24" dev lan
        ip -n "$namespace" link set lan up
    fi
    cp -a --reflink=auto $BASE "$root"
    echo "$1" >"$root/etc/hostname"
    systemd-id128 new >"$root/etc/machine-id"
    # libvirt keeps its default configuration, except where a container differs from a machine: its
    # cgroup controllers are read-only, and it shares its SMBIOS UUID with the other containers.
    echo 'cgroup_controllers = []' >>"$root/etc/libvirt/qemu.conf"
    echo 'host_uuid_source = "machine-id"' >>"$root/etc/libvirt/libvirtd.conf"
}

container_boot() {
    local id=$RUN_NAME-$1 cgroup
    remove_cgroups "$1"
    (
        # Two systemd instances in one cgroup would stop each other's services.
        for cgroup in $(own_cgroups); do
            mkdir "$cgroup/$id"
            echo $BASHPID >"$cgroup/$id/cgroup.procs"
        done
        # The network service needs to write to the container's /proc/sys/net.
        export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
        exec timeout $((LIMIT + 60)) systemd-nspawn --quiet --directory="$RUN/$1" --boot --register=no \
            --keep-unit --machine="$id" --network-namespace-path="/run/netns/$id" \
            --capability=CAP_NET_ADMIN --console=pipe --kill-signal=SIGRTMIN+3 "${@:2}"
    ) </dev/null >>"$RUN/$1/console" 2>&1 &
    CONTAINER_JOBS[$1]=$!
}

container_run() {
    local init
    init=$(container_init "$1") || { echo "container $1 is not running" >&2; return 1; }
    nsenter --target "$init" --all --root --wd env -i HOME=/root PATH=/usr/sbin:/usr/bin "${@:2}"
}

container_wait() {
    local deadline=$((SECONDS + 300))
    until container_run "$1" systemctl is-active --quiet multi-user.target 2>/dev/null; do
        [ $SECONDS -lt $deadline ] || { echo "container $1 did not boot:"; tail "$RUN/$1/console"; exit 1; } >&2
        sleep 0.5
    done
}

container_kill() {
    local job=${CONTAINER_JOBS[$1]} init
    [ -n "$job" ] || return 0
    if init=$(container_init "$1"); then kill -KILL "$init"; else kill "$job" 2>/dev/null || true; fi
    wait "$job" 2>/dev/null || true
    CONTAINER_JOBS[$1]=
}

remove_containers() {
    local name
    for name in "${!CONTAINER_JOBS[@]}"; do
        container_kill "$name" || true
        ip netns delete "$RUN_NAME-$name" || true
        remove_cgroups "$name" || true
    done
    ip netns delete "$RUN_NAME" || true
    rm -rf "$RUN"
}

[ "$(id -u)" -eq 0 ] || { echo "cannot start containers without root" >&2; exit 1; }
for tool in debootstrap systemd-nspawn; do
    command -v $tool >/dev/null || { echo "$tool is missing (Debian: debootstrap, systemd-container)" >&2; exit 1; }
done
if ! grep -qsxF "$BASE_PACKAGES" $BASE/packages; then
    echo "making the containers' base system (three minutes, once)" >&2
    rm -rf $BASE $BASE.new
    mkdir -p "$(dirname $BASE)"
    debootstrap --variant=minbase --include="$BASE_PACKAGES" bookworm $BASE.new >$BASE.log 2>&1 ||
        { tail -20 $BASE.log >&2; exit 1; }
    echo "$BASE_PACKAGES" >$BASE.new/packages
    mv $BASE.new $BASE
fi

RUN=$(mktemp -d -p "$PWD/target/nspawn" run.XXXXXX)
trap remove_containers EXIT
ip netns add "$RUN_NAME"
ip -n "$RUN_NAME" link set lo up
ip -n "$RUN_NAME" link add bridge0 up type bridge
ip -n "$RUN_NAME" address add 192.0.2.254/24 dev bridge0
