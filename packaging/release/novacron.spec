# Repackages the files of the Debian packages. release.sh defines `release_version`, `debian_arch`, and
# `debs`, the directory of those packages. rpmbuild finds the library dependencies.

Name: novacron
Version: %{release_version}
Release: 1
Summary: Command-line client for NovaCron
License: MIT OR Apache-2.0
Recommends: ca-certificates, openssh-clients, qemu-img

%description
Command-line client for managing NovaCron clusters and their virtual machines.

%package agent
Summary: The NovaCron host daemon
Requires: conntrack-tools, dnsmasq, iproute, nftables, qemu-img, systemd, wireguard-tools
Recommends: libguestfs, libvirt-daemon-kvm, novacron, smartmontools, swtpm-tools
Suggests: fence-agents-redfish, ipmitool, nut-client

%description agent
Runs on every hypervisor host and manages its VMs through libvirt.

%package controlplane
Summary: A member of the NovaCron control plane
Requires: systemd
Recommends: git-core, gnupg2, novacron, openssh-clients, qemu-img

%description controlplane
Replicates the desired state of a fleet with Raft, decides where VMs run, and serves the admin API.

# The programs are stripped and the man pages compressed already.
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w7.zstdio

%global agent_units novacron-agent.service novacron-fencer.service novacron-network.service

# The systemd macros of RPM distributions are not available on Debian. Like the Debian packages, these
# enable and start the units, which do nothing until the machine has joined a cluster.
%define start_units() \
if [ "$1" -eq 1 ]; then systemctl --quiet enable %{*} || :; fi \
if [ -d /run/systemd/system ]; then \
    systemctl daemon-reload || : \
    if [ "$1" -eq 1 ]; then systemctl start %{*} || :; else systemctl try-restart %{*} || :; fi \
fi \
%{nil}
%define stop_units() \
if [ "$1" -eq 0 ]; then \
    if [ -d /run/systemd/system ]; then systemctl stop %{*} || :; fi \
    systemctl --quiet disable %{*} || : \
fi \
%{nil}

%install
mkdir -p %{buildroot}
cd %{buildroot}
for package in novacron novacron-agent novacron-controlplane; do
    dpkg-deb --extract "%{debs}/${package}_%{version}-1_%{debian_arch}.deb" .
done
rm -r etc/apparmor.d
if [ -d lib/systemd ]; then mv lib/systemd usr/lib && rmdir lib; fi
mv usr/share/zsh/vendor-completions usr/share/zsh/site-functions

%post agent
systemd-tmpfiles --create novacron-agent.conf || :
%start_units %{agent_units}

%preun agent
%stop_units %{agent_units}

%post controlplane
systemd-sysusers novacron.conf || :
systemd-tmpfiles --create novacron-controlplane.conf || :
%start_units novacron-controlplane.service

%preun controlplane
%stop_units novacron-controlplane.service

%files
/usr/bin/novacron
/usr/share/bash-completion/completions/novacron
/usr/share/fish/vendor_completions.d/novacron.fish
/usr/share/zsh/site-functions/_novacron
/usr/share/man/man1/novacron*
%exclude /usr/share/man/man1/novacron-agent*
%exclude /usr/share/man/man1/novacron-controlplane*
/usr/share/doc/novacron

%files agent
%config(noreplace) /etc/novacron/agent.toml
/usr/bin/novacron-agent
/usr/lib/systemd/system/novacron-agent.service
/usr/lib/systemd/system/novacron-drives.socket
/usr/lib/systemd/system/novacron-drives@.service
/usr/lib/systemd/system/novacron-fencer.service
/usr/lib/systemd/system/novacron-files.socket
/usr/lib/systemd/system/novacron-files@.service
/usr/lib/systemd/system/novacron-initramfs.service
/usr/lib/systemd/system/novacron-network.service
/usr/lib/systemd/system/novacron-pools.socket
/usr/lib/systemd/system/novacron-pools@.service
/usr/lib/udev/rules.d/*-novacron.rules
/usr/lib/novacron/drbd-handler
/usr/lib/sysctl.d/10-novacron-agent.conf
/usr/lib/tmpfiles.d/novacron-agent.conf
/usr/share/bash-completion/completions/novacron-agent
/usr/share/fish/vendor_completions.d/novacron-agent.fish
/usr/share/zsh/site-functions/_novacron-agent
/usr/share/man/man1/novacron-agent*
/usr/share/doc/novacron-agent

%files controlplane
%config(noreplace) /etc/novacron/controlplane.toml
/usr/bin/novacron-controlplane
/usr/sbin/novacron-setup
/usr/lib/systemd/system/novacron-controlplane.service
/usr/lib/sysusers.d/novacron.conf
/usr/lib/sysctl.d/10-novacron-controlplane.conf
/usr/lib/tmpfiles.d/novacron-controlplane.conf
/usr/share/bash-completion/completions/novacron-controlplane
/usr/share/fish/vendor_completions.d/novacron-controlplane.fish
/usr/share/zsh/site-functions/_novacron-controlplane
/usr/share/man/man1/novacron-controlplane*
/usr/share/novacron
/usr/share/doc/novacron-controlplane
