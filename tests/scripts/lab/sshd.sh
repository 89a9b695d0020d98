#!/bin/bash
# Runs an SSH server for root. It first writes the client's `key` and `known_hosts` to DIR.
#
#   sshd.sh DIR ADDRESS PORT
#
# If DIR/pve exists, the server poses as a node of Proxmox VE with the configurations in DIR/pve/qemu-server
# and the volumes in DIR/volumes. Its VMs are all stopped, and DIR/qm.log lists the commands for them.
set -euo pipefail
dir=$1 address=$2 port=$3

if [ -d "$dir/pve" ] && [ ! -d /etc/pve/qemu-server ]; then
    mkdir -p "$dir"/{bin,upper/pve,work}
    cp -r "$dir/pve/qemu-server" "$dir/upper/pve"
    # shellcheck disable=SC2016 # the scripts expand these
    printf '#!/bin/sh\necho "$*" >>%s/qm.log\n[ "$1" != status ] || echo "status: stopped"\n' "$dir" >"$dir/bin/qm"
    # shellcheck disable=SC2016
    printf '#!/bin/sh\necho "%s/volumes/${2##*[:/]}"\n' "$dir" >"$dir/bin/pvesm"
    chmod +x "$dir"/bin/*
    exec unshare --mount sh -ec "mount -t overlay -o lowerdir=/etc,upperdir=$dir/upper,workdir=$dir/work overlay /etc; exec $0 $*"
fi
for name in key host_key; do [ -e "$dir/$name" ] || ssh-keygen -q -t ed25519 -N '' -C test -f "$dir/$name"; done
echo "[$address]:$port $(cat "$dir/host_key.pub")" >"$dir/known_hosts"
mkdir -p /run/sshd
exec /usr/sbin/sshd -D -e -f /dev/null -h "$dir/host_key" -o "ListenAddress=$address:$port" -o PidFile=none \
    -o "AuthorizedKeysFile=$dir/key.pub" -o StrictModes=no -o UsePAM=no -o PasswordAuthentication=no \
    -o "SetEnv=PATH=$dir/bin:/usr/sbin:/usr/bin HOME=$dir"
