#!/bin/bash
# Starts a lab for browser tests, with three members and three QEMU hosts. Needs root.
#
#   up.sh NAME BIN_DIR
#
# Leaves these files in the lab's directory, for dashboard/e2e/harness/fleet.ts:
#   novacron    the CLI, as administrator       urls        one line per member
#   bin, guest  the programs and guest files    password    the password of all test users
#   shell.raw   a bootable disk                 shell.toml  a VM spec for the image `shell`
set -euo pipefail
name=$1 bin=$(realpath "$2") here=$(dirname "$0")
dir=/var/tmp/novacron-lab/$name

cli=$(NOVACRON_BIN_DIR=$bin "$bin/novacron-lab" up --name "$name" --driver qemu)
trap '"$bin/novacron-lab" down "$name"' ERR
guest=$(dirname "$cli")/guest
ln -s "$cli" "$dir/novacron"
ln -s "$bin" "$dir/bin"
ln -s "$guest" "$dir/guest"
"$here/shell-disk.sh" "$guest" "$dir/shell.raw"
"$cli" image import shell --kernel "$guest/vmlinuz" --initrd "$guest/initrd.img" \
    --cmdline "$(cat "$guest/cmdline") shell=1" --disk "$guest/blank.raw"
printf '%s\n' 'image = "shell"' 'cpus = 1' 'memory = "128MiB"' 'display = "vnc"' >"$dir/shell.toml"

# Every local user can reach the forwarded ports, so the password is random and private.
head -c 18 /dev/urandom | base64 | install -m 600 -o "${SUDO_UID:-0}" /dev/stdin "$dir/password"
"$cli" user create administrator --role admin --password <"$dir/password"
"$cli" user create viewer --role viewer --password <"$dir/password"
"$cli" user create shop-operator --password <"$dir/password"
"$cli" project create shop --description "Online shop" --vms 10
"$cli" binding create shop-operator --role operator --user shop-operator --project shop

for member in 1 2 3; do
    port=$(node "$here/forward.mjs" "$name" $member)
    echo "https://127.0.0.1:$port" | tee -a "$dir/urls"
done
