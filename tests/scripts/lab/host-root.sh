#!/bin/bash
# Fills ./root with the network service, its tools and Debian's kernel modules, for an initramfs.
# Usage: host-root.sh AGENT
set -euo pipefail
kernel=$("$(dirname "$0")/kernel.sh")
mkdir -p root/{bin,dev,etc,proc,run,sbin,sys,var}
ln -s /run root/var/run
strip -o root/sbin/novacron-agent "$1"
for program in bridge busybox dnsmasq ip nft ss; do cp "$(command -v $program)" root/sbin; done
ldd root/sbin/{novacron-agent,bridge,dnsmasq,ip,nft,ss} | grep -o '[[:space:]]/[^ ]*' | sort -u |
    xargs cp --parents -L -t root
echo nobody:x:65534:65534::/: >root/etc/passwd
drivers="virtio_pci virtio_net veth 8021q bridge nft_ct nft_meta_bridge nft_fib_inet nf_conntrack_bridge"
drivers+=" nft_chain_nat nft_masq nft_nat vxlan"
modules=$(cd "$kernel" && echo lib/modules/*) root=$PWD/root
mkdir -p "root/$modules"
grep -E "/(${drivers// /|})\.ko[^ ]*:" "$kernel/$modules/modules.dep" | tr -d : | tr ' ' '\n' |
    sort -u | (cd "$kernel/$modules" && xargs cp --parents -t "$root/$modules" modules.dep)
echo "$drivers" >root/drivers
