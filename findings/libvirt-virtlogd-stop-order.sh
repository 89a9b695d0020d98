#!/bin/bash
# In libvirt 9.0 (Debian 12), libvirtd.service is ordered after virtlogd.service, so systemd stops the log
# daemon after it. In 11.3 (Debian 13) it is ordered only after the socket. At shutdown, nothing then keeps
# virtlogd running for the guests that are still stopping, although QEMU writes its logs through it.
#
# Output seen:
#   9.0.0: libvirtd.service is after virtlogd.service virtlogd.socket
#   11.3.0: libvirtd.service is after virtlogd.socket
#
# Needs systemd's programs, which need not be running, and a Debian mirror in apt's sources.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
# shellcheck disable=SC2016 # apt expands the field
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)

# Prints the order that systemd computes from the packages $3... of version $2 in release $1.
order() (
    release=$1 version=$2
    mkdir -p "$work/$release/lists/partial"
    cd "$work/$release"
    echo "deb $mirror $release main" >sources.list
    apt=(apt-get -qq -o Dir::Etc::SourceList="$PWD/sources.list" -o Dir::Etc::SourceParts=- -o Dir::State::Lists="$PWD/lists"
        -o Dir::Cache="$PWD" -o APT::Sandbox::User=root -o Acquire::Check-Valid-Until=false)
    "${apt[@]}" update
    for package in "${@:3}"; do "${apt[@]}" download "$package=$version"; done
    for file in *.deb; do dpkg-deb -x "$file" root; done
    mkdir units
    find root -path '*/systemd/system/*' -type f -exec cp -t units {} +
    cp /lib/systemd/system/{basic,sysinit}.target units
    # The test mode prints the units of a transaction, and refuses to run as root.
    [ "$(id -u)" != 0 ] || unprivileged=(setpriv --reuid=65534 --regid=65534 --clear-groups)
    printf '[Unit]\nWants=libvirtd.service virtlogd.service\n' >units/both.target
    after=$(SYSTEMD_UNIT_PATH=$PWD/units "${unprivileged[@]}" /lib/systemd/systemd --test --system --no-pager --unit=both.target 2>/dev/null |
        awk '$2 == "Unit" { unit = $3 } unit == "libvirtd.service:" && $1 == "After:" && $2 ~ /^virtlogd\./ { print $2 }' | sort -u)
    echo "${version%%-*}: libvirtd.service is after ${after//$'\n'/ }"
)

{
    order bookworm 9.0.0-4+deb12u2 libvirt-daemon-system
    order trixie 11.3.0-3+deb13u3 libvirt-daemon libvirt-daemon-log
} | tee "$work/output"
diff - "$work/output" <<END
9.0.0: libvirtd.service is after virtlogd.service virtlogd.socket
11.3.0: libvirtd.service is after virtlogd.socket
END
