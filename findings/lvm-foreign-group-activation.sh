#!/bin/bash
# A volume group with another machine's system ID is not for this host to activate, and `vgchange -aay` refuses it.
# udev starts that command for each group that `pvscan --checkcomplete` names. LVM 2.03.16 and 2.03.31 leave a
# foreign group out only if the host has a system ID of its own. By default it has none, so a host that sees such a
# group, as on a SAN, gets a failed unit lvm-activate-GROUP.service.
#
# Output seen:
#   2.03.16, system ID here: pvscan prints nothing, vgchange has status 5
#   2.03.16, system ID unset: pvscan prints LVM_VG_NAME_COMPLETE='shared', vgchange has status 5
#   2.03.31, system ID here: pvscan prints nothing, vgchange has status 5
#   2.03.31, system ID unset: pvscan prints LVM_VG_NAME_COMPLETE='shared', vgchange has status 5
#
# Needs root, mmdebstrap, a loop device, and a Debian mirror in apt's sources. LVM runs in a chroot, and sees only that device.
set -euo pipefail
work=$(mktemp -d)
truncate -s 16M "$work/disk"
device=$(losetup --find --show "$work/disk")
trap 'losetup --detach "$device"; rm -rf --one-file-system "$work"' EXIT
chmod 755 "$work"
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)

# Takes the steps of udev's rule with version $2 of LVM, from release $1.
report() (
    cd "$work"
    root=$1
    mmdebstrap --quiet --variant=extract --aptopt='Acquire::Check-Valid-Until "false"' --include="lvm2=$2" "$1" "$1" "$mirror"
    for dir in lib lib64; do [ -e "$1/$dir" ] || ln -s "usr/$dir" "$1/$dir"; done
    program=$(cd "$1" && find . -type f -name lvm -perm -100 -path '*/sbin/*')
    mkdir -p "$1"/{proc,sys,dev,run/lock}
    cp -a "$device" "$1/dev"
    # Runs LVM on a machine with the system ID $1.
    lvm() {
        echo "global/system_id_source=\"lvmlocal\" global/activation=0 local/system_id=\"$1\"" >"$root/etc/lvm/lvmlocal.conf"
        # shellcheck disable=SC2016 # the inner shell expands its arguments
        unshare --mount-proc="$root/proc" --pid --fork sh -c 'mount --bind /sys "$0/sys" && exec chroot "$0" "$@"' \
            "$root" "$program" "${@:2}"
    }
    wipefs --quiet --all "$device"
    lvm there vgcreate --quiet shared "$device" >/dev/null 2>&1
    for id in here ""; do
        rm -rf "$1/run/lvm"
        named=$(lvm "$id" pvscan --cache --listvg --checkcomplete --vgonline --autoactivation event --udevoutput "$device" 2>/dev/null)
        status=0
        lvm "$id" vgchange -aay --autoactivation event shared >/dev/null 2>&1 || status=$?
        echo "${2%-*}, system ID ${id:-unset}: pvscan prints ${named:-nothing}, vgchange has status $status"
    done
)

{
    report bookworm 2.03.16-2
    report trixie 2.03.31-2
} | tee "$work/output"
diff - "$work/output" <<END
2.03.16, system ID here: pvscan prints nothing, vgchange has status 5
2.03.16, system ID unset: pvscan prints LVM_VG_NAME_COMPLETE='shared', vgchange has status 5
2.03.31, system ID here: pvscan prints nothing, vgchange has status 5
2.03.31, system ID unset: pvscan prints LVM_VG_NAME_COMPLETE='shared', vgchange has status 5
END
