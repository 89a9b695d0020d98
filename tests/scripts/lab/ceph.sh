#!/bin/bash
# Runs a Ceph cluster with one monitor and one in-memory OSD, until it receives SIGTERM.
# Usage: ceph.sh DIR ADDRESS, in a private network namespace.
#
# The cluster has the pool `vms` and the user `novacron`. It is ready when DIR/key, that user's key,
# exists. DIR/ceph.conf gives administrative access.
set -euo pipefail
dir=$1 address=$2
fsid=$(cat /proc/sys/kernel/random/uuid)
mkdir -p "$dir/osd" "$dir/modules"
cd "$dir"
trap 'kill -KILL $(jobs -p); wait' EXIT
export CEPH_CONF=$dir/ceph.conf
cat >ceph.conf <<CONF
[global]
fsid = $fsid
mon_host = $address
public_addr = $address
keyring = $dir/keyring
run_dir = $dir
crash_dir = $dir
admin_socket =
log_file =
mon_cluster_log_to_file = false
mon_data = $dir/mon
mon_data_avail_crit = 0
paxos_propose_interval = 0.05
osd_data = $dir/osd
osd_objectstore = memstore
memstore_device_bytes = $((2 << 30))
osd_pool_default_size = 1
osd_pool_default_pg_autoscale_mode = off
osd_crush_chooseleaf_type = 0
osd_client_watch_timeout = 10
# Ceph 16.2.15 sometimes leaves a placement group laggy for good. With one OSD, no lease needs to expire.
osd_pool_default_read_lease_ratio = 1000
mgr_stats_period = 1
mgr_initial_modules =
[mgr]
mgr_data = $dir
mgr_module_path = $dir/modules
CONF
add_user() { ceph-authtool keyring --gen-key --name "$@"; }
add_user mon. --create-keyring --cap mon 'allow *'
for name in client.admin mgr.a osd.0; do
    add_user $name --cap mon 'allow *' --cap osd 'allow *' --cap mgr 'allow *'
done
add_user client.novacron --cap mon 'profile rbd' --cap osd 'profile rbd pool=vms'

ceph-mon --id a --mkfs
ceph-mon --id a --foreground &
# Without a manager, the cluster reports no capacity. Its Python modules are not needed.
ceph-mgr --id a --foreground &
ceph osd create "$fsid"
ceph-osd --id 0 --mkfs --osd-uuid "$fsid"
ceph-osd --id 0 --foreground &
echo $! >osd.pid
ceph osd pool create vms 4
rbd pool init vms
until ceph df --format json | grep '"max_avail":[1-9]'; do sleep 1; done
ceph-authtool keyring --name client.novacron --print-key >key.new
mv key.new key
wait
