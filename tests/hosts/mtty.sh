#!/bin/bash
# Builds target/hosts/trixie/mtty.ko, the kernel's sample driver for mediated devices, which Debian does
# not ship. It stands in for a GPU's driver. Needs root.
set -euo pipefail

root=$("$(dirname "$0")/debian-root.sh" trixie)
module=${root%/*}/mtty.ko
[ ! -e "$module" ] || exit 0
work=$(mktemp -d -p "$root/tmp")
trap 'rm -rf --one-file-system "$work"' EXIT
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
mmdebstrap --quiet --variant=extract --include=linux-source trixie "$work/source" "$mirror"
tar -xf "$work"/source/usr/src/linux-source-*.tar.xz -C "$work" --occurrence --strip-components=3 \
    "$(basename "$work"/source/usr/src/linux-source-*.tar.xz .tar.xz)/samples/vfio-mdev/mtty.c"
echo 'obj-m := mtty.o' >"$work/Kbuild"
headers=("$root"/usr/src/linux-headers-*-amd64)
chroot "$root" make --silent -C "${headers[0]#"$root"}" M="${work#"$root"}" modules
cp "$work/mtty.ko" "$module"
