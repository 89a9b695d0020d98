#!/bin/bash
# Runs the example playbook and inventory over SSH against four Debian 12 containers with systemd.
# Needs root, and the packages in DEBS (by default target/debian).
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/tests/containers.sh

VENV=$PWD/target/ansible/python
if [ ! -x "$VENV/bin/ansible-playbook" ]; then
    python3 -m venv "$VENV"
    "$VENV/bin/pip" install --quiet 'ansible-core==2.19.*'
fi

step() { echo "step: $*"; }
die() { echo "FAILED: $*"; tail -n 60 "$RUN/log"; exit 1; }
nc() { lan_run "$RUN/cli/usr/bin/novacron" --config "$RUN/admin.toml" "$@"; }
play() {
    lan_run env LC_ALL=C.UTF-8 ANSIBLE_HOME="$RUN/ansible" ANSIBLE_PIPELINING=1 ANSIBLE_TIMEOUT=60 \
        ANSIBLE_HOST_KEY_CHECKING=0 ANSIBLE_SSH_CONTROL_PATH_DIR="$RUN/ssh" ANSIBLE_SSH_COMMON_ARGS='-o UserKnownHostsFile=/dev/null' \
        "$VENV/bin/ansible-playbook" --inventory "$RUN/inventory.yml" --user root --private-key "$RUN/key" \
        --extra-vars "{novacron_update_cache: false, novacron_release_keys: [$RUN/release.pub]}" \
        packaging/ansible/site.yml "$@" </dev/null >"$RUN/log" 2>&1
}
erase_member() {
    container_run "$1" systemctl stop novacron-controlplane
    find "$RUN/$1/var/lib/novacron/controlplane" -mindepth 1 -delete
}
has_three_voters() { [ "$(nc member list --output json | grep -c '"role": "voter"')" = 3 ]; }
main_pids() {
    for name in "${!MACHINES[@]}"; do container_run "$name" systemctl show --property MainPID 'novacron-*' | sort; done
}

declare -A MACHINES=([m1]=11 [m2]=12 [m3]=13 [h1]=21)
cp packaging/ansible/inventory.example.yml "$RUN/inventory.yml"
ln -s "$(realpath "${DEBS:-target/debian}")" "$RUN/packages"
dpkg-deb --extract "$RUN"/packages/novacron_*_"$(dpkg --print-architecture)".deb "$RUN/cli"
ssh-keygen -q -t ed25519 -N '' -f "$RUN/key"
for name in "${!MACHINES[@]}"; do
    container_create "$name" "192.0.2.${MACHINES[$name]}"
    install -D -m 600 "$RUN/key.pub" "$RUN/$name/root/.ssh/authorized_keys"
    container_boot "$name"
done
for name in "${!MACHINES[@]}"; do container_wait "$name"; done
container_run h1 minisign -G -W -s /root/release.key -p /root/release.pub >/dev/null
cp "$RUN/h1/root/release.pub" "$RUN"

step "the role builds a fleet of three members and two hosts"
play || die "the first run"
has_three_voters || die "$(nc member list)"
[ "$(nc host list | grep -cw connected)" = 2 ] || die "$(nc host list)"
for name in "${!MACHINES[@]}"; do
    cmp "$RUN/release.pub" "$RUN/$name/etc/novacron/release-keys/release.pub"
    if compgen -G "$RUN/packages/novacron-updater_*.deb" >/dev/null; then
        container_run "$name" systemctl is-active --quiet novacron-updater || die "no updater runs on $name"
    fi
done

step "a VM runs in QEMU on the host with the configured label"
container_run h1 qemu-img create -q -f qcow2 /root/blank.qcow2 16M
nc image import blank --disk "$RUN/h1/root/blank.qcow2" >/dev/null
nc vm create web1 --image blank --memory 64MiB --host-label site=north >/dev/null
qemu=$(container_run h1 pgrep qemu-system)

step "a second run changes nothing"
before=$(main_pids)
play || die "the second run"
[ "$(grep -c 'changed=0 *unreachable=0 *failed=0' "$RUN/log")" = 4 ] || die "$(grep -B 4 '^changed' "$RUN/log")"
[ "$(main_pids)" = "$before" ] || die "a daemon restarted"

step "the first member rejoins after losing its data, and new settings restart the others"
erase_member m1
play --limit m1 || die "the run for m1"
has_three_voters || die "$(nc member list)"
before=$(container_run m2 systemctl show --property MainPID novacron-controlplane)
play --extra-vars '{novacron_member_config: "audit.retention_days = 30", novacron_agent_config: "cpu_overcommit = 2"}' ||
    die "the run with new settings"
[ "$(container_run m2 systemctl show --property MainPID novacron-controlplane)" != "$before" ] || die "m2 did not restart"
[ "$(container_run h1 pgrep qemu-system)" = "$qemu" ] || die "the VM restarted"
nc vm show web1 >/dev/null

step "settings with which a member cannot start reach only one member"
before=$(container_run m2 systemctl show --property MainPID novacron-controlplane)
if play --extra-vars "{novacron_member_config: \"listen = '198.51.100.1:7410'\"}"; then die "the run succeeded"; fi
grep -q 'failed: .*item=m1' "$RUN/log" || die "the run failed for another reason"
[ "$(container_run m2 systemctl show --property MainPID novacron-controlplane)" = "$before" ] || die "m2 restarted"
nc --endpoint https://192.0.2.12:7411 vm show web1 >/dev/null

step "no second cluster is created after all members lose their data"
for name in m1 m2 m3; do erase_member $name; done
if play --limit m1; then die "the run succeeded"; fi
grep -q 'cannot create a cluster' "$RUN/log" || die "the run failed for another reason"
[ ! -e "$RUN/m1/var/lib/novacron/controlplane/identity.pem" ] || die "m1 has a new cluster"
echo PASSED
