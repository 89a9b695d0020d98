#!/bin/bash
# Runs in the two containers, h1 and h2, of `test-install.sh --migration`: installs the packages as
# the documentation says and live-migrates a VM in both directions.
set -euo pipefail
. /novacron-test/helpers.sh

# Both hosts look up the member's name in one shared file.
ln -sf "$SHARED/hosts" /etc/hosts
publish() { printf '127.0.0.1 localhost\n127.0.1.1 h1 h2\n%s cp.example.org\n' "$1" >"$SHARED/hosts"; }

must dpkg -i "$PACKAGES"/*.deb
if [ "$(hostname)" = h2 ]; then
    must novacron-agent check
    eventually 600 test -s "$SHARED/token" -o -e "$SHARED/done"
    must novacron-agent join "$(cat "$SHARED/token")"
    must systemctl start novacron-agent
    eventually 1200 test -s "$SHARED/done"
    # Failing here prints this host's journal, which has the other half of a failed migration.
    must grep -qx 0 "$SHARED/done"
    exit
fi
trap 'echo $? >"$SHARED/done"' EXIT

step "two hosts form a cluster"
ip address add 192.0.2.10/24 dev lan
publish 192.0.2.10
must novacron-setup --address cp.example.org
qemu-img create -q -f qcow2 /tmp/blank.qcow2 16M
# With `work=8`, the guest keeps writing and verifying its disk and 8 MiB of memory.
must nc image import worker --kernel "$GUEST/vmlinuz" --initrd "$GUEST/initrd.img" --disk /tmp/blank.qcow2 \
    --cmdline 'console=ttyS0 quiet panic=-1 work=8'
# Create the VM before h2 joins, so that it starts on h1.
must nc vm create web1 --image worker --memory 160MiB
nc token create --role host >"$SHARED/token"
both_connected() { [ "$(nc host list | grep -cw connected)" = 2 ]; }
eventually 300 both_connected

rounds() { nc vm console web1 | awk '/NOVACRON WORKED/ { rounds = $3 } END { print rounds + 0 }'; }
has_passed() { [ "$(rounds)" -gt "$1" ]; }
# 16 rounds read back the whole disk.
guest_works() {
    eventually 300 has_passed $(($(rounds) + 16))
    nc vm console web1 >/tmp/console
    if grep 'NOVACRON DAMAGED' /tmp/console; then die "the guest lost data"; fi
    [ "$(grep -c 'NOVACRON GUEST READY' /tmp/console)" -le 1 ] || die "the guest restarted"
}
no_local_qemu() { ! pgrep qemu-system; }

step "QEMU runs as its unprivileged user"
guest_works
must pgrep -u libvirt-qemu qemu-system

step "the VM migrates to h2 and keeps its memory and disk"
must nc vm migrate web1 --to h2
eventually 60 no_local_qemu
guest_works

step "the hosts follow the member's name to another IP address"
ip address delete 192.0.2.10/24 dev lan
publish 192.0.2.1
eventually 120 nc vm console web1
eventually 120 both_connected

step "the VM migrates back under another name"
must nc vm rename web1 renamed
must nc vm migrate renamed --to h1
# A rename is rejected until the source host has removed its copy.
eventually 60 nc vm rename renamed web1
must pgrep -u libvirt-qemu qemu-system
guest_works

step "the agent can copy, resize and delete disks that QEMU has owned"
must nc vm clone web1 web2
must nc vm stop web1
must nc vm resize web1 --disk 32MiB
must nc vm start web1
must nc vm delete web1
must nc vm delete web2 --keep-disks
has_volume() { nc volume list | grep web2-root; }
eventually 60 has_volume

step "a VM with UEFI, a TPM and a snapshot migrates, running and stopped"
must nc image import blank --disk /tmp/blank.qcow2
must nc host cordon h2
must nc vm create win --image blank --os windows --memory 256MiB
must nc host uncordon h2
must nc vm stop win --force
must nc vm snapshot create win first
must nc vm start win
must nc vm migrate win --to h2
must nc vm stop win --force
eventually 120 nc vm migrate win --to h1
eventually 60 nc vm snapshot revert win first
must nc vm start win
must nc vm delete win
[ -z "$(ls /var/lib/libvirt/swtpm)" ] || die "the TPM state of a deleted VM is left"

echo PASSED
