#!/bin/bash
# Starts the peered labs NAMEe and NAMEw for browser tests, each with one member and one QEMU host.
# Needs root. Only the first lab has the image `shell`. up.sh describes the files that this leaves.
#
#   federation.sh NAME BIN_DIR
set -euo pipefail
name=$1 bin=$(realpath "$2") here=$(dirname "$0")
labs=("${name}e" "${name}w")

wrappers=$(NOVACRON_BIN_DIR=$bin "$bin/novacron-lab" up --name "$name" --driver qemu \
    --federation --members 1 --hosts 1)
trap 'for lab in "${labs[@]}"; do "$bin/novacron-lab" down "$lab"; done' ERR
mapfile -t clis <<<"$wrappers"
guest=$(dirname "${clis[0]}")/guest
"${clis[0]}" image import shell --kernel "$guest/vmlinuz" --initrd "$guest/initrd.img" \
    --cmdline "$(cat "$guest/cmdline") shell=1" --disk "$guest/blank.raw"

for subnet in 0 1; do
    dir=/var/tmp/novacron-lab/${labs[subnet]}
    ln -s "${clis[subnet]}" "$dir/novacron"
    printf '%s\n' 'image = "shell"' 'cpus = 1' 'memory = "128MiB"' 'stop_timeout = "1s"' >"$dir/shell.toml"
    head -c 18 /dev/urandom | base64 | install -m 600 -o "${SUDO_UID:-0}" /dev/stdin "$dir/password"
    "$dir/novacron" user create administrator --role admin --password <"$dir/password"
    port=$(node "$here/forward.mjs" "${labs[subnet]}" 1 0 $subnet)
    echo "https://127.0.0.1:$port" | tee "$dir/urls"
done
