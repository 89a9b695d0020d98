#!/bin/bash
# Runs in the two containers, h1 and h2, of `test-install.sh --migration`: installs the packages as
# the documentation says and live-migrates a VM in both directions.
set -euo pipefail
. /novacron-test/helpers.sh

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
must novacron-setup --address 192.0.2.1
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

step "the VM migrates back"
must nc vm migrate web1 --to h1
must pgrep -u libvirt-qemu qemu-system
guest_works

step "the agent can copy, resize and delete disks that QEMU has owned"
must nc vm clone web1 web2
must nc vm stop web1
must nc vm resize web1 --disk 32MiB
must nc vm start web1
for vm in web1 web2; do must nc vm delete $vm; done

echo PASSED
