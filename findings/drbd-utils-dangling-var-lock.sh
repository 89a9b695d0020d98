#!/bin/bash
# Debian 13's drbd-utils 9.22.0-1.1 ships /var/lock as a directory, which base-files turns into a link to /run/lock.
# dpkg accepts that only while the link's target exists, and with --root it looks for the target outside that root.
# So the package cannot be unpacked where /run is empty, as in the sandbox in which mkosi 25 runs dpkg.
#
# Output seen with dpkg 1.21.22:
#   with /run/lock: unpacked
#   without /run/lock: trying to overwrite '/var/lock', which is also in package base-files
#
# Needs root and a Debian mirror in apt's sources.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
mkdir -p lists/partial
echo "deb $mirror trixie main" >sources.list
apt=(apt-get -qq -o Dir::Etc::SourceList="$PWD/sources.list" -o Dir::Etc::SourceParts=- -o Dir::State::Lists="$PWD/lists"
    -o Dir::Cache="$PWD" -o APT::Sandbox::User=root -o Acquire::Check-Valid-Until=false)
"${apt[@]}" update
"${apt[@]}" download base-files drbd-utils=9.22.0-1.1

# The packages' scripts would need a whole system.
for package in base-files drbd-utils; do
    dpkg-deb --raw-extract "$package"_*.deb "$package"
    rm -f "$package"/DEBIAN/{pre,post}{inst,rm}
    dpkg-deb -Znone --build "$package" >/dev/null
done
for case in with without; do
    mkdir -p $case/var/lib/dpkg/{info,updates}
    touch $case/var/lib/dpkg/status
    unpack() {
        unshare --mount sh -ec "mount -t tmpfs run /run; [ $case = without ] || mkdir /run/lock
            dpkg --root=$work/$case --force-depends --unpack $1.deb" 2>&1
    }
    unpack base-files >/dev/null
    # The script of base-files does this.
    rmdir $case/var/lock
    ln -s /run/lock $case/var/lock
    mkdir -p $case/run/lock
    if log=$(unpack drbd-utils); then result=unpacked; else result=$(grep -o "trying to .* base-files" <<<"$log"); fi
    echo "$case /run/lock: $result"
done | tee output
diff - output <<END
with /run/lock: unpacked
without /run/lock: trying to overwrite '/var/lock', which is also in package base-files
END
