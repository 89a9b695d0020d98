#!/bin/bash
# Prints the directory of Debian's kernel and its modules, which it downloads on first use.
set -euo pipefail
kernel=$(realpath "$(dirname "$0")/../../..")/target/lab/kernel
if [ ! -d "$kernel" ]; then
    mkdir -p "$kernel.new"
    (
        cd "$kernel.new"
        apt-get -qq download "$(apt-cache depends linux-image-cloud-amd64 | awk '/Depends/ { print $2 }')"
        dpkg -x ./*.deb .
        busybox depmod -b . "$(ls lib/modules)"
    ) >&2
    mv "$kernel.new" "$kernel"
fi
echo "$kernel"
