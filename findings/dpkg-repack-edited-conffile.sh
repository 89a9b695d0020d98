#!/bin/bash
# A package from dpkg-repack 1.52 declares an edited configuration file as its original. After it is
# installed, the next upgrade replaces the file without asking, even with --force-confold.
#
# Needs root and Debian 12's apt sources.
# Output with dpkg 1.21.22:
#   without the repacked package: edited
#   after the repacked package: default 2
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

apt-get -qq -o APT::Sandbox::User=root download dpkg-repack=1.52
dpkg-deb -x dpkg-repack_*.deb tool
for version in 1 2; do
    mkdir -p tree/{DEBIAN,etc}
    echo "default $version" >tree/etc/demo.conf
    echo /etc/demo.conf >tree/DEBIAN/conffiles
    printf '%s\n' 'Package: demo' "Version: $version" 'Architecture: all' 'Maintainer: none' \
        'Description: demo' >tree/DEBIAN/control
    dpkg-deb --build tree $version.deb >/dev/null
done

install() { dpkg --root="$dir/$1" --force-confold --install "$2" &>/dev/null; }
for root in plain repacked; do
    mkdir -p $root/var/lib/dpkg/{info,updates}
    touch $root/var/lib/dpkg/status
    install $root 1.deb
    echo edited >$root/etc/demo.conf
done
tool/usr/bin/dpkg-repack --root="$dir/repacked" demo &>/dev/null
install repacked demo_1_all.deb
install plain 2.deb
install repacked 2.deb
echo "without the repacked package: $(cat plain/etc/demo.conf)"
echo "after the repacked package: $(cat repacked/etc/demo.conf)"
[ "$(cat {plain,repacked}/etc/demo.conf | xargs)" = "edited default 2" ]
