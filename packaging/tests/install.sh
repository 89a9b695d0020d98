#!/bin/bash
# Runs inside the container that test-install.sh boots: installs the packages, creates a cluster of
# one member and one host, and tests restarts and removal.
set -euo pipefail
. /novacron-test/helpers.sh

restarted() { [ "$(of "$1" NRestarts)" -gt "$2" ]; }

step "the packages install, and unconfigured services stay inactive"
must dpkg -i "$PACKAGES"/*.deb
for unit in novacron-controlplane novacron-agent; do
    [ "$(systemctl is-enabled $unit)" = enabled ] || die "$unit is not enabled"
    [ "$(systemctl is-active $unit)" = inactive ] || die "$unit runs before it is set up"
    [ "$(systemctl is-failed $unit)" = inactive ] || die "$unit has failed"
done
[ "$(stat -c '%U %a' /var/lib/novacron/controlplane)" = "novacron 700" ] || die "the member's directory"
[ "$(stat -c '%U %a' /var/lib/novacron/agent)" = "root 711" ] || die "the agent's directory"
must test -s /usr/share/bash-completion/completions/novacron
must test -s /usr/share/doc/novacron-agent/LICENSE-APACHE

step "libvirt's AppArmor profiles include the packaged rules once, and compile"
must dpkg -i "$PACKAGES"/novacron-agent_*.deb
for profile in /etc/apparmor.d/{libvirt/TEMPLATE.qemu,usr.lib.libvirt.virt-aa-helper}; do
    [ "$(apparmor_parser --preprocess "$profile" | grep -cE '^/.*/novacron/(migrations|agent)/')" = 1 ] || die "rules in $profile"
    must apparmor_parser --skip-kernel-load --skip-cache "$profile"
done
[ "$(grep -r novacron /etc/apparmor.d/local | wc -l)" = 2 ] || die "duplicate AppArmor includes"

sed -i "s|^#hypervisor = .*|hypervisor = \"$1\"|" /etc/novacron/agent.toml
if [ "$1" = qemu:///system ]; then
    step "the host check finds a pool that QEMU cannot use"
    mkdir -m 700 /srv/private
    if novacron-agent check --pool /srv/private >/tmp/check; then die "the check passed"; fi
    must grep '^FAIL  storage .*/srv/private.*Permission denied' /tmp/check
    must rmdir /srv/private
fi

step "a failed setup leaves no cluster and no configuration"
if novacron-setup --cluster-name 'not a name'; then die "an invalid name was accepted"; fi
must test ! -e "$ADMIN"
must test ! -e /etc/novacron/controlplane.d/addresses.toml

step "one command sets up a member and an agent that drives $1, and can be repeated"
for _ in 1 2; do must novacron-setup --cluster-name packaged; done
nc repository check default | grep -x "the repository is ready" || die "a service cannot use the repository"
if novacron-setup --address 192.0.2.9; then die "another address was accepted"; fi
must cmp "$ADMIN" /root/.config/novacron/config.toml
active novacron-controlplane
[ "$(of novacron-controlplane User)" = novacron ] || die "the member's user"
active novacron-agent
host_is_connected() { nc host list | grep -q ' connected'; }
eventually 30 host_is_connected

step "a VM runs"
must nc image import tiny --kernel "$GUEST/vmlinuz" --initrd "$GUEST/initrd.img" --cmdline 'console=ttyS0 quiet panic=-1 dhcp=1'
must nc vm create web1 --image tiny --memory 128MiB
vm_is_running() { nc vm list | grep -q 'web1.*running'; }
eventually 60 vm_is_running
qemu=
if [ "$1" = qemu:///system ]; then
    must nc image import disk --disk "$GUEST/disk.raw"
    must nc vm create disk1 --image disk --memory 64MiB
    booted() { nc vm console web1 | grep -q 'NOVACRON GUEST READY'; }
    eventually 120 booted
    has_lease() { nc vm console web1 | grep -q 'NOVACRON ADDRESS'; }
    eventually 60 has_lease
    disk_booted() { nc vm console disk1 | grep -q 'NOVACRON DISK READY'; }
    eventually 120 disk_booted
    qemu=$(pgrep qemu-system | sort | tr '\n' ' ')
    [ "$(wc -w <<<"$qemu")" = 2 ] || die "two QEMUs, not: $qemu"
fi
same_vms() {
    [ -z "$qemu" ] || [ "$(pgrep qemu-system | sort | tr '\n' ' ')" = "$qemu" ] || die "VMs were touched: $1"
}

if [ -n "$qemu" ]; then
    step "running and stopped VMs are backed up"
    must nc backup create disk1
    must nc vm create disk2 --image disk --memory 64MiB
    must nc vm stop disk2 --force
    must nc backup create disk2
    must nc vm delete disk2
fi

step "a restart of the agent touches no VM"
must systemctl restart novacron-agent
active novacron-agent
eventually 30 host_is_connected
eventually 30 vm_is_running
same_vms restart

step "the watchdog restarts daemons that hang"
for unit in novacron-agent novacron-controlplane; do
    mkdir -p "/run/systemd/system/$unit.service.d"
    printf '[Service]\nWatchdogSec=3\nTimeoutAbortSec=2\n' >"/run/systemd/system/$unit.service.d/fast.conf"
done
must systemctl daemon-reload
for unit in novacron-agent novacron-controlplane; do
    must systemctl restart "$unit"
    restarts=$(of "$unit" NRestarts)
    kill -STOP "$(of "$unit" MainPID)"
    eventually 30 restarted "$unit" "$restarts"
    eventually 30 systemctl is-active --quiet "$unit"
    # A healthy daemon must survive longer than the watchdog timeout.
    restarts=$(of "$unit" NRestarts)
    sleep 5
    [ "$(of "$unit" NRestarts)" = "$restarts" ] || die "$unit does not feed its watchdog"
done
eventually 30 host_is_connected
eventually 30 vm_is_running
same_vms watchdog

step "kill -9 of both daemons touches no VM, and both come back"
for unit in novacron-agent novacron-controlplane; do
    restarts=$(of "$unit" NRestarts)
    kill -9 "$(of "$unit" MainPID)"
    eventually 30 restarted "$unit" "$restarts"
    eventually 30 systemctl is-active --quiet "$unit"
done
eventually 30 host_is_connected
eventually 30 vm_is_running
same_vms kill

step "SIGTERM stops the daemons cleanly, and they resume after a start"
must systemctl stop novacron-agent novacron-controlplane
for unit in novacron-agent novacron-controlplane; do
    [ "$(of $unit Result)" = success ] || die "$unit ended with $(of $unit Result)"
done
must systemctl start novacron-controlplane novacron-agent
eventually 30 host_is_connected
eventually 30 vm_is_running
same_vms stop

rss_mib() { awk '/^VmRSS/ { print int($2 / 1024) }' "/proc/$(of "$1" MainPID)/status"; }
step "doctor reports no problems; resident: member $(rss_mib novacron-controlplane) MiB, agent $(rss_mib novacron-agent) MiB"
must nc doctor

step "the cloud agent joins and runs as its own user, and reports that it has no credentials"
cat >/etc/novacron/cloud-agent.toml <<'CONFIG'
data_dir = "/var/lib/novacron/cloud-agent"
name = "aws"

[cloud]
projects = ["default"]
limits = { cpus = 2, memory = "2GiB", disk = "1TiB" }
instance_types = [{ name = "t3.small", cpus = 2, memory = "2GiB", hourly = "0.02" }]
disk_gib_hour = "0.0001"
images = { tiny = "ami-0123456789abcdef0" }

[ec2]
region = "eu-west-1"
CONFIG
must runuser -u novacron-cloud -- novacron-cloud-agent join "$(nc token create --role host)"
must systemctl start novacron-cloud-agent
active novacron-cloud-agent
[ "$(of novacron-cloud-agent User)" = novacron-cloud ] || die "the cloud agent's user"
lacks_credentials() { nc host show aws | grep -q 'cloud error.*credentials'; }
eventually 60 lacks_credentials

step "removal stops the daemons and keeps VMs and data"
must dpkg -r novacron novacron-agent novacron-cloud-agent novacron-controlplane novacron-updater
if pgrep -x 'novacron.*' >/dev/null; then die "still running: $(pgrep -ax 'novacron.*')"; fi
must test ! -e /usr/bin/novacron-agent
same_vms removal
must test -s /var/lib/novacron/controlplane/identity.pem
must dpkg -P novacron novacron-agent novacron-cloud-agent novacron-controlplane novacron-updater
must test ! -e /etc/novacron/agent.toml
if grep -r novacron /etc/apparmor.d/{local,abstractions}; then die "AppArmor rules are left"; fi
[ -z "$(systemctl list-unit-files --no-legend 'novacron-[ac]*')" ] || die "unit files are left"

# Force the guests off, so that the container shuts down promptly.
if [ -n "$qemu" ]; then virsh list --name | while read -r vm; do [ -z "$vm" ] || virsh destroy "$vm"; done; fi

echo PASSED
