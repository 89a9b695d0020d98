#!/bin/bash
# blkid does not identify an intact ext4 file system if the sector at 4 MiB cannot be read. It prints
# nothing and exits as for an empty disk. The cause is its search for a second LUKS2 header, which
# comes before ext4's turn. A bad sector at 6 MiB does no harm. libguestfs identifies file systems
# with blkid, so a reader of backups must notice the read error itself. util-linux 2.42.2 finds ext4.
#
# Needs micromamba, FUSE, mke2fs and qemu-storage-daemon. Output with util-linux 2.41:
#   bad sector at 6 MiB: ext4
#   bad sector at 4 MiB: status 2
#   bad sector at 4 MiB -n nocrypto_LUKS: ext4
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create -qy -p "$dir/env" -c conda-forge util-linux=2.41 >/dev/null
truncate -s 64M disk
mke2fs -q -t ext4 disk

# Expects result $1 with a bad sector at $2 MiB. The other arguments go to blkid.
expect() {
    local expected=$1 mib=$2 result pid
    shift 2
    touch faulty
    qemu-storage-daemon --daemonize --pidfile pid --blockdev "file,node-name=file,filename=$dir/disk" \
        --blockdev "blkdebug,node-name=bad,image=file,inject-error.0.event=read_aio,inject-error.0.sector=$((mib * 2048))" \
        --blockdev raw,node-name=disk,file=bad --export "fuse,id=export,node-name=disk,mountpoint=$dir/faulty"
    result=$(PATH=$dir/env/sbin:$dir/env/bin blkid -p -o value -s TYPE "$@" faulty 2>&1) || result+="status $?"
    pid=$(cat pid)
    kill "$pid"
    while [ -e pid ]; do sleep 0.1; done
    echo "bad sector at $mib MiB${*:+ $*}: $result"
    [ "$result" = "$expected" ]
}
expect ext4 6
expect "status 2" 4
expect ext4 4 -n nocrypto_LUKS
