#!/bin/bash
# QEMU's `query-named-block-nodes` reads from each RBD image every time, to look for an encryption
# header. libvirt sends that command for the block group of its bulk statistics (`virsh domstats`), so
# monitoring causes I/O that QEMU's main loop waits for. `query-blockstats` reads nothing.
#
# Needs root, Debian 12's apt sources, qemu-system-x86, ceph-common, ceph-mgr, ceph-mon and ceph-osd.
# Output with QEMU 7.2 and Ceph 16.2.15:
#   reads for 10 x query-blockstats: 0
#   reads for 10 x query-named-block-nodes: 10
set -euo pipefail
if [ $# = 0 ]; then
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    (cd "$dir" && apt-get -qq -o APT::Sandbox::User=root download \
        qemu-{system-common,block-extra}=1:7.2+dfsg-7+deb12u18+b3)
    for deb in "$dir"/*.deb; do dpkg-deb -x "$deb" "$dir"; done
    unshare --net bash "$0" "$dir"
    exit
fi
dir=$1
ip link set lo up
"$(dirname "$0")/../tests/scripts/lab/ceph.sh" "$dir" 127.0.0.1 >/dev/null 2>&1 &
cluster=$!
trap 'kill $cluster; wait' EXIT
until [ -e "$dir/key" ]; do
    kill -0 $cluster
    sleep 1
done
cd "$dir"
rbd -c ceph.conf create vms/disk --size 4 --image-feature layering
printf '[client]\ndebug_ms = 1\nlog_to_stderr = true\n' >>ceph.conf

# Prints how many reads of the image's data reach the OSD for ten QMP commands $1.
reads() {
    printf '{"execute": "%s"}\n' qmp_capabilities "$1"{,,,,,,,,,} quit |
        QEMU_MODULE_DIR=$dir/usr/lib/x86_64-linux-gnu/qemu timeout 120 usr/bin/qemu-storage-daemon \
            --blockdev rbd,node-name=disk,pool=vms,image=disk,conf=ceph.conf,cache.direct=on \
            --chardev stdio,id=qmp --monitor qmp >log 2>&1
    grep -c 'osd_op(.*rbd_data.*read' log || :
}
counters=$(reads query-blockstats) nodes=$(reads query-named-block-nodes)
echo "reads for 10 x query-blockstats: $counters"
echo "reads for 10 x query-named-block-nodes: $nodes"
[ "$counters $nodes" = "0 10" ]
