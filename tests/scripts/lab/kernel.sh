#!/bin/bash
# Prints the directory of Debian's kernel and its modules, which it downloads on first use. On every
# release, the kernel is in boot and the uncompressed modules are in lib/modules.
set -euo pipefail
kernel=$(realpath "$(dirname "$0")/../../..")/target/lab/kernel
mkdir -p "${kernel%/*}"
exec 9>"$kernel.lock"
flock 9
if [ ! -d "$kernel" ]; then
    rm -rf "$kernel.new"
    mkdir "$kernel.new"
    (
        cd "$kernel.new"
        package() { apt-cache depends linux-image-cloud-amd64 | grep -o 'linux-image-[0-9].*'; }
        # A fresh system may have no package lists yet.
        package || apt-get -q update
        apt-get -qq -o APT::Sandbox::User=root download "$(package)"
        dpkg -x ./*.deb .
        [ -d lib ] || mv usr/lib .
        find lib -name '*.ko.xz' -exec busybox unxz {} +
        busybox depmod -b . "$(ls lib/modules)"
    ) >&2
    mv "$kernel.new" "$kernel"
fi
echo "$kernel"
