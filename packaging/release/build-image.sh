#!/bin/bash
# Builds the control plane's OCI image for one architecture, without a container engine or root.
#
#   packaging/release/build-image.sh ARCHITECTURE DEB_DIR OUTPUT.tar
#
# The image has the two programs from the packages in DEB_DIR, the libraries that they load, and
# Debian's CA certificates.
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

[ $# -eq 3 ] || die "usage: $0 ARCHITECTURE DEB_DIR OUTPUT.tar"
arch=$1 debs=$2 output=$3
ID=65532
umask 022

work=$(mktemp -d -p "$PWD/target" image.XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/root unpacked=$work/unpacked
mkdir -p "$root"/{etc/novacron,etc/ssl/certs,var/lib/dpkg/status.d,var/lib/novacron/controlplane} "$unpacked"
install -d -m 1777 "$root/tmp"

download_debs "$arch" "$work/debs" libc6 libgcc-s1 ca-certificates
for package in gcc-12-base libc6 libgcc-s1 ca-certificates; do
    dpkg-deb --extract "$work/debs/${package}_"*.deb "$unpacked"
    # Vulnerability scanners read the versions from this directory.
    dpkg-deb --field "$work/debs/${package}_"*.deb >"$root/var/lib/dpkg/status.d/$package"
done
for package in novacron novacron-controlplane; do
    dpkg-deb --extract "$debs/${package}_$PACKAGE_VERSION-1_$arch.deb" "$unpacked"
done
(
    cd "$unpacked"
    shopt -s nullglob
    cp -a --parents usr/bin/novacron{,-controlplane} etc/novacron/controlplane.toml \
        lib*/ld-linux* lib/*/ld-linux* lib/*/lib{c,m,gcc_s}.so.* usr/share/doc/novacron \
        usr/share/doc/{gcc-12-base,libc6,ca-certificates}/copyright "$root"
    # Some certificates have no final newline.
    awk 1 usr/share/ca-certificates/mozilla/*.crt >"$root/etc/ssl/certs/ca-certificates.crt"
)
printf 'root:x:0:0::/:/nonexistent\nnovacron:x:%s:%s::/var/lib/novacron/controlplane:/nonexistent\n' $ID $ID >"$root/etc/passwd"
printf 'root:x:0:\nnovacron:x:%s:\n' $ID >"$root/etc/group"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
printf 'ID=debian\nVERSION_ID="12"\n' >"$root/etc/os-release"

epoch=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
created=$(date --utc --date="@$epoch" +%FT%TZ)
options=(--directory "$root" --sort=name --mtime="@$epoch" --numeric-owner --file "$work/layer.tar")
data=./var/lib/novacron/controlplane
tar --create "${options[@]}" --owner=0 --group=0 --exclude $data .
tar --append "${options[@]}" --owner=$ID --group=$ID --mode=0700 $data

image=$work/layout:$VERSION
umoci init --layout "$work/layout"
umoci new --image "$image"
umoci raw add-layer --image "$image" --history.created "$created" "$work/layer.tar"
umoci config --image "$image" --no-history --created "$created" --os linux --architecture "$arch" \
    --config.user $ID:$ID --config.env PATH=/usr/bin \
    --config.entrypoint /usr/bin/novacron-controlplane --config.cmd run \
    --config.exposedports 7410/udp --config.exposedports 7410/tcp --config.exposedports 7411/tcp \
    --config.label org.opencontainers.image.title=novacron-controlplane \
    --config.label "org.opencontainers.image.version=$VERSION" \
    --config.label "org.opencontainers.image.revision=$(git rev-parse HEAD)"
rm -f "$output"
skopeo --insecure-policy copy --quiet "oci:$image" "oci-archive:$output:novacron-controlplane:$VERSION"
