#!/bin/bash
# Ceph 16.2.15: two concurrent `rbd rename` commands for one image can both succeed, although only
# one of the two new names exists afterwards. Expected: one fails with ENOENT, as with rename(2).
# Needs root, ceph-common, ceph-mgr, ceph-mon and ceph-osd. Exits 0 if the behaviour is reproduced.
set -euo pipefail
if [ "${1-}" != inside ]; then exec unshare --net bash "$0" inside; fi
ip link set lo up
dir=$(mktemp -d)
"$(dirname "$0")/../tests/scripts/lab/ceph.sh" "$dir" 127.0.0.1 >/dev/null 2>&1 &
cluster=$!
trap 'kill $cluster; wait; rm -rf "$dir"' EXIT
until [ -e "$dir/key" ]; do
    kill -0 $cluster
    sleep 1
done
export CEPH_CONF=$dir/ceph.conf
for round in $(seq 30); do
    rbd create "vms/old$round" --size 1
    rbd rename "vms/old$round" "vms/a$round" &
    if rbd rename "vms/old$round" "vms/b$round" && wait $!; then
        echo "both renames succeeded, and the pool has: $(rbd ls vms | grep -x ".$round")"
        exit 0
    fi
done
echo "one rename failed in every round"
exit 1
