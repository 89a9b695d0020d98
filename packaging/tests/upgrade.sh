#!/bin/bash
# Upgrades three members and five hosts between two builds, in containers with systemd, while guests
# run and a client uses the API. Needs root, and the guest that `make lab-guest` builds.
#
#   PROFILE=dev              uses debug builds
#   NOVACRON_BIN_DIR=DIR     takes the first build from DIR
#   NEXT_BIN_DIR=DIR         takes the second, which was compiled with NOVACRON_VERSION=$NEXT, from DIR
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh
LIMIT=3000
. packaging/tests/containers.sh

NEXT=${VERSION%%.*}.99.0
MEMBERS=(m1 m2 m3) HOSTS=(h1 h2 h3 h4 h5)
GUEST=$PWD/target/lab/guest
[ -e "$GUEST/vmlinuz" ] || die "run 'make lab-guest' first"

step() { echo "step at $SECONDS s: $*"; }
fail() {
    echo "FAILED: $*"
    nc upgrade status || true
    for node in m1 h1; do container_run $node journalctl --no-pager -n 30 -u 'novacron-*' || true; done
    exit 1
}
nc() { lan_run "$RUN/novacron" --config "$RUN/context.toml" "$@"; }
eventually() {
    local limit=$((SECONDS + 300))
    until "$@" >"$RUN/output" 2>&1; do
        [ $SECONDS -lt $limit ] || fail "timed out: $*: $(cat "$RUN/output")"
        sleep 0.5
    done
}
# Fails unless the command $2... fails and prints $1.
refused() {
    if "${@:2}" >"$RUN/output" 2>&1 || ! grep -q "$1" "$RUN/output"; then
        fail "expected '$1' from ${*:2}: $(cat "$RUN/output")"
    fi
}
# Fails unless dpkg and the running daemon of each node $2... have version $1.
all_run() {
    local node package pid
    for node in "${@:2}"; do
        package=novacron-$([[ $node = m* ]] && echo controlplane || echo agent)
        pid=$(container_run "$node" systemctl show --value -p MainPID "$package")
        [ "$(container_run "$node" "/proc/$pid/exe" --version)" = "$package $1" ] &&
            [ "$(container_run "$node" dpkg-query -Wf '${db:Status-Abbrev}${Version}' "$package")" = "ii $1-1" ] ||
            fail "$node does not run $1"
    done
}
all_connected() { [ "$(nc host list | grep -cw connected)" = ${#HOSTS[@]} ]; }
guests() { for host in "${HOSTS[@]}"; do container_run "$host" pgrep qemu-system || true; done; }
boot() { container_boot "$1" --bind-ro="$RUN/packages:/debs"; }
sign() { packaging/release/sign-package.sh "$RUN/release.key" "$1" "${2:-$VERSION}"; }
upgrade() { nc upgrade start --key "$RUN/release.pub" --observe "${OBSERVE:-10s}" "$@"; }
# Deletes the packages that the hosts $1... have downloaded.
forget_packages() {
    local host file
    for host in "$@"; do
        for file in "$RUN/$host/var/lib/novacron/agent/images"/*; do
            if [ -f "$file" ] && dpkg-deb --info "$file" &>/dev/null; then rm "$file"; fi
        done
    done
}
# Copies the package $1 to $RUN/broken.deb, with the line $2 added to its service.
break_package() {
    local units
    units=$RUN/tree/lib/systemd/system/$(dpkg-deb --field "$1" Package).service.d
    dpkg-deb --raw-extract "$1" "$RUN/tree"
    mkdir -p "$units"
    printf '[Service]\n%s\n' "$2" >"$units/defect.conf"
    dpkg-deb -Zzstd -z1 --build "$RUN/tree" "$RUN/broken.deb" >/dev/null
    rm -r "$RUN/tree"
    sign "$RUN/broken.deb"
}

step "building $VERSION and $NEXT"
OUT=$RUN/packages packaging/build-debs.sh >/dev/null
NOVACRON_VERSION=$NEXT NOVACRON_BIN_DIR=${NEXT_BIN_DIR:-} OUT=$RUN/next \
    packaging/build-debs.sh --deb-version "$NEXT-1" >/dev/null
AGENT=$(echo "$RUN"/next/novacron-agent_*.deb) MEMBER=$(echo "$RUN"/next/novacron-controlplane_*.deb)
minisign -GW -s "$RUN/release.key" -p "$RUN/release.pub" >/dev/null
sign "$AGENT"
sign "$MEMBER"
dpkg-deb --fsys-tarfile "$RUN"/packages/novacron_*.deb | tar -xO ./usr/bin/novacron >"$RUN/novacron"
chmod +x "$RUN/novacron"

step "installing three members and five hosts"
for node in "${MEMBERS[@]}" "${HOSTS[@]}"; do
    if [[ $node = m* ]]; then address=192.0.2.1${node#m}; else address=192.0.2.2${node#h}; fi
    container_create "$node" "$address"
    install -D "$RUN/release.pub" "$RUN/$node/etc/novacron/release-keys/test.pub"
    boot "$node"
done
for node in "${MEMBERS[@]}"; do
    container_wait "$node"
    container_run "$node" sh -c 'dpkg -i /debs/novacron-controlplane_* /debs/novacron-updater_*' >/dev/null
    sed -i -E "s/^#(advertise|api_advertise) = \"[0-9.]+/\1 = \"192.0.2.1${node#m}/" \
        "$RUN/$node/etc/novacron/controlplane.toml"
    if [ "$node" = m1 ]; then
        container_run m1 runuser -u novacron -- novacron-controlplane init >/dev/null
        install -m 600 "$RUN/m1/var/lib/novacron/controlplane/admin.toml" "$RUN/context.toml"
    else
        eventually nc cluster status
        container_run "$node" runuser -u novacron -- novacron-controlplane join "$(nc token create --role member)"
    fi
    sed -i '1i tunnel_listen = "0.0.0.0:443"' "$RUN/$node/etc/novacron/controlplane.toml"
    printf '%s\n' '[Service]' {CapabilityBoundingSet,AmbientCapabilities}=CAP_NET_BIND_SERVICE PrivateUsers=no |
        install -Dm 644 /dev/stdin "$RUN/$node/etc/systemd/system/novacron-controlplane.service.d/override.conf"
    container_run "$node" systemctl daemon-reload
    container_run "$node" systemctl start novacron-controlplane
done
nc site create edge >/dev/null
for node in "${HOSTS[@]}"; do
    container_wait "$node"
    container_run "$node" sh -c 'dpkg -i /debs/novacron-agent_* /debs/novacron-updater_*' >/dev/null
    container_run "$node" novacron-agent join "$(nc token create --role host --site edge --label "node=$node")"
    container_run "$node" systemctl start novacron-agent
    ip netns exec "$RUN_NAME-$node" nft 'add table ip uplink
        add chain ip uplink input { type filter hook input priority 0; }
        add rule ip uplink input ip saddr 192.0.2.11-192.0.2.13 counter'
done
eventually all_connected
eventually nc member health
nc cluster endpoints --save >/dev/null
nc image import tiny --kernel "$GUEST/vmlinuz" --initrd "$GUEST/initrd.img" --cmdline 'console=ttyS0 quiet'
for host in h1 h2; do nc vm create "web-$host" --image tiny --memory 128MiB --host-label "node=$host"; done
GUESTS=$(guests)
[ "$(wc -w <<<"$GUESTS")" = 2 ] || fail "the guests do not run"

step "unfit packages are refused"
cp "$AGENT" "$RUN/unfit.deb"
refused unsigned upgrade --no-backup "$RUN/unfit.deb"
sign "$RUN/unfit.deb" "${VERSION%%.*}.98.0"
refused 'is too old' upgrade --no-backup "$RUN/unfit.deb"
echo >>"$RUN/unfit.deb"
refused 'changed after signing' upgrade --no-backup "$RUN/unfit.deb"
mv "$RUN/h5/etc/novacron/release-keys" "$RUN/keys"
refused 'host h5: there is no release key' upgrade --no-backup "$AGENT" "$MEMBER"
mv "$RUN/keys" "$RUN/h5/etc/novacron/release-keys"
all_run "$VERSION" "${MEMBERS[@]}" "${HOSTS[@]}"

step "a build that fails its health check is rolled back"
break_package "$AGENT" InaccessiblePaths=/run/libvirt
upgrade --no-backup --detach "$RUN/broken.deb" >/dev/null
installing() { nc upgrade status | grep '^phase: *installing'; }
eventually installing
started=$SECONDS
refused 'host h1: its health check fails' nc upgrade status --wait
echo "rolled back $((SECONDS - started)) s after the canary began to install"
[ "$(nc upgrade status | grep -c ' pending ')" = 4 ] || fail "the build went past the canary"
all_run "$VERSION" "${HOSTS[@]}"

step "an agent that cannot reconnect rolls itself back"
break_package "$AGENT" PrivateNetwork=yes
refused 'host h1' upgrade --no-backup --timeout 20s "$RUN/broken.deb"
container_run h1 journalctl -u novacron-updater | grep 'rolled back by itself' >/dev/null || fail "no rollback by the host"
all_run "$VERSION" "${HOSTS[@]}"

step "a member that crashes rolls itself back"
break_package "$MEMBER" ExecStartPre=/bin/false
refused 'keeps crashing' upgrade --no-backup "$RUN/broken.deb"
all_run "$VERSION" "${MEMBERS[@]}"

step "a power cut during the installation leaves a working host"
upgrade --no-backup --detach --selector node=h5 "$AGENT" >/dev/null
limit=$((SECONDS + 300))
until [ -e "$RUN/h5/usr/bin/novacron-agent.dpkg-new" ]; do
    [ $SECONDS -lt $limit ] || fail "dpkg did not start on h5"
    sleep 0.01
done
container_kill h5
boot h5
refused 'host h5' nc upgrade status --wait
eventually all_connected
all_run "$VERSION" h5
nc vm create after-cut --image tiny --memory 128MiB --host-label node=h5
nc vm delete after-cut

step "a host whose only way out is a plain or an inspecting proxy upgrades"
squid_dir=$(mktemp -d)
ip netns exec "$RUN_NAME" timeout --signal=INT 600 tests/scripts/lab/squid.sh "$squid_dir" 192.0.2.254 &
squid=$!
trap 'kill -INT $squid 2>/dev/null || true; rm -rf "$squid_dir"; remove_containers' EXIT
ip netns exec "$RUN_NAME-h4" nft 'add table ip proxy
    add chain ip proxy output { type filter hook output priority 0; }
    add rule ip proxy output oifname lan ip daddr != 192.0.2.254 drop'
for port in 3128 3129; do
    forget_packages h4
    echo "proxy = 'http://shop:p%40ss@192.0.2.254:$port'" | install -Dm 600 /dev/stdin "$RUN/h4/etc/novacron/agent.d/proxy.toml"
    container_run h4 systemctl restart novacron-agent
    eventually container_run h4 sh -c "ss -Htn state established dport $port | grep ."
    eventually all_connected
    OBSERVE=2s upgrade --no-backup --selector node=h4 "$AGENT" >/dev/null || fail "the upgrade through port $port failed"
    all_run "$NEXT" h4
    nc upgrade rollback >/dev/null || fail "the rollback through port $port failed"
done
ip netns exec "$RUN_NAME-h4" nft delete table ip proxy
rm "$RUN/h4/etc/novacron/agent.d/proxy.toml"
container_run h4 systemctl restart novacron-agent
eventually all_connected

step "the cluster upgrades under load"
uplink_bytes() {
    for host in "${HOSTS[@]}"; do ip netns exec "$RUN_NAME-$host" nft list table ip uplink; done |
        awk '/counter/ { sum += $NF } END { print sum }'
}
# Without the cached packages, all of the new one must cross the site's link.
forget_packages "${HOSTS[@]}"
before=$(uplink_bytes)
(
    round=0
    while [ ! -e "$RUN/stop" ] && [ -d "$RUN" ]; do
        round=$((round + 1))
        for request in "project create load-$round" "vm list" "project delete load-$round"; do
            # shellcheck disable=SC2086
            if nc $request >/dev/null 2>>"$RUN/load-errors"; then echo ok; else echo failed; fi
        done
    done >"$RUN/load"
) &
load=$!
NOVACRON_BACKUP_PASSPHRASE=$(head -c 24 /dev/urandom | base64) upgrade --backup "$RUN/before.backup" "$AGENT" "$MEMBER" ||
    fail "the upgrade failed"
touch "$RUN/stop"
wait $load
echo "$(grep -c ok "$RUN/load") requests succeeded"
if grep -q failed "$RUN/load"; then fail "requests failed: $(cat "$RUN/load-errors")"; fi
all_run "$NEXT" "${MEMBERS[@]}" "${HOSTS[@]}"
sent=$(($(uplink_bytes) - before)) separately=$((5 * $(stat -c %s "$AGENT")))
echo "the site received $sent bytes; five downloads take $separately"
[ $((sent * 3)) -le $separately ] || fail "the package crossed the site's link too often"

step "a rollback restores all nodes, and a finalized upgrade stays"
nc upgrade rollback >/dev/null || fail "the rollback failed"
all_run "$VERSION" "${MEMBERS[@]}" "${HOSTS[@]}"
OBSERVE=2s upgrade --no-backup --waves 100 "$AGENT" "$MEMBER" >/dev/null || fail "the upgrade failed"
nc upgrade finalize
refused 'no upgrade is in progress' nc upgrade rollback
all_run "$NEXT" "${MEMBERS[@]}" "${HOSTS[@]}"
[ "$(guests)" = "$GUESTS" ] || fail "a guest was restarted"

step "a rolling reboot moves a VM away and brings the host back"
for host in h1 h2 h4 h5; do nc host cordon $host >/dev/null; done
nc vm create mobile --image tiny --memory 128MiB
nc host uncordon h4
nc upgrade reboot --selector node=h3 --observe 2s --detach >/dev/null
is_off() { ! container_init h3; }
eventually is_off
container_kill h3
boot h3
nc upgrade status --wait || fail "the reboot failed"
container_run h4 pgrep qemu-system >/dev/null || fail "the VM did not move"
if nc host show h3 | grep -q 'rolling reboot'; then fail "h3 is still cordoned"; fi

echo PASSED
