#!/bin/bash
# `lvs --reportformat=json` of LVM 2.03.16 (Debian 12) prints its errors on the standard error. That of 2.03.31
# (Debian 13) puts them into the JSON on the standard output, so a caller that shows the standard error of a
# failed command has nothing to show. The setting `log/report_command_log = 0` restores the old behaviour.
#
# Output seen:
#   2.03.16, default: status 5, error on stderr
#   2.03.16, report_command_log=0: status 5, error on stderr
#   2.03.31, default: status 5, error on stdout
#   2.03.31, report_command_log=0: status 5, error on stderr
#
# Needs root, mmdebstrap, and a Debian mirror in apt's sources. LVM runs in a chroot without block devices.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
chmod 755 "$work"
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)

# Asks version $2 of LVM, from release $1, for a volume group that does not exist.
report() (
    cd "$work"
    mmdebstrap --quiet --variant=extract --aptopt='Acquire::Check-Valid-Until "false"' --include="lvm2=$2" "$1" "$1" "$mirror"
    for dir in lib lib64; do [ -e "$1/$dir" ] || ln -s "usr/$dir" "$1/$dir"; done
    lvm=$(cd "$1" && find . -type f -name lvm -perm -100 -path '*/sbin/*')
    mkdir -p "$1/proc" "$1/run/lock"
    for setting in default report_command_log=0; do
        status=0 config=${setting#default}
        unshare --mount-proc="$1/proc" --pid --fork chroot "$1" "$lvm" lvs --reportformat=json --driverloaded=n \
            --config "${config:+log/$config} activation/udev_sync=0" missing >stdout 2>stderr || status=$?
        echo "${2%-*}, $setting: status $status, error on $(grep -l 'not found' stdout stderr | paste -s)"
    done
)

{
    report bookworm 2.03.16-2
    report trixie 2.03.31-2
} | tee "$work/output"
diff - "$work/output" <<END
2.03.16, default: status 5, error on stderr
2.03.16, report_command_log=0: status 5, error on stderr
2.03.31, default: status 5, error on stdout
2.03.31, report_command_log=0: status 5, error on stderr
END
