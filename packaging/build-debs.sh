#!/bin/bash
# Builds the Debian packages listed in release/common.sh into target/debian. Arguments go to cargo-deb.
#
#   PROFILE=dev           packages the debug build, for testing
#   NOVACRON_BIN_DIR=DIR  packages the programs in DIR instead of compiling them
#   SMALL=1               compresses more
#   OUT=DIR               writes the packages to DIR
#   ARCH=arm64            packages programs of another architecture; OUT must hold the native packages
set -euo pipefail
cd "$(dirname "$0")/.."
. packaging/release/common.sh

arch=${ARCH:-$NATIVE} out=${OUT:-target/debian} programs=${NOVACRON_BIN_DIR:-}
cpu=$(cpu_of "$arch")

if [ -z "$programs" ]; then
    [ "$arch" = "$NATIVE" ] || die "cannot package $arch programs without NOVACRON_BIN_DIR"
    packaging/release/build.sh
    programs=${CARGO_TARGET_DIR:-target}/${PROFILE/#dev/debug}
fi

mkdir -p "$out" target
work=$(mktemp -d -p "$PWD/target" debs.XXXXXX)
trap 'rm -rf "$work"' EXIT
# cargo-deb takes the programs from this place in its target directory.
staged=$work/$cpu-unknown-linux-gnu/release
mkdir -p "$staged"

# dpkg-shlibdeps knows only installed libraries, so the foreign package $1 takes its dependencies from
# the native package $2.
copy_dependencies() {
    local depends
    depends=$(dpkg-deb --field "$2" Depends)
    dpkg-deb --raw-extract "$1" "$work/unpacked"
    sed -i "s/^Depends:.*/Depends: $depends/" "$work/unpacked/DEBIAN/control"
    if [ "$arch" = arm64 ]; then
        sed -i '/^Recommends:/ { s/qemu-system-x86/qemu-system-arm/; s/ovmf/qemu-efi-aarch64/ }' \
            "$work/unpacked/DEBIAN/control"
    fi
    dpkg-deb --root-owner-group ${fast:+-z1} --build "$work/unpacked" "$1" >/dev/null
    rm -r "$work/unpacked"
}

# Strong compression takes over a minute, which pays only for published packages.
fast=--fast
[ "$PROFILE" = dev ] || [ -z "${SMALL:-}" ] || fast=
for entry in "${PACKAGES[@]}"; do
    package=${entry%:*}
    [ -x "$programs/$package" ] || die "cannot package $package: $programs has no such program"
    "$cpu-linux-gnu-strip" -o "$staged/$package" "$programs/$package"
    if [ "$arch" = "$NATIVE" ]; then
        rm -rf "target/manual/$package"
        "$staged/$package" --write-manual "target/manual/$package"
    fi
    rm -f "$out/${package}_"*"_$arch.deb"{,.minisig}
    deb=$(CARGO_TARGET_DIR=$work cargo deb --quiet --no-build --no-strip $fast \
        --target "$cpu-unknown-linux-gnu" --package "${entry#*:}" --output "$out/" "$@")
    [ "$arch" = "$NATIVE" ] || copy_dependencies "$deb" "${deb%_*}_$NATIVE.deb"
    echo "$deb"
done
