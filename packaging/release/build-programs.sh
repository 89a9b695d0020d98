#!/bin/bash
# Compiles the programs of a release into target/programs/ARCHITECTURE: one for each package, and the
# statically linked CLI as novacron-static.
#
#   packaging/release/build-programs.sh [ARCHITECTURE...]    default: those in ARCHES, or both
#
# PROFILE=dev makes debug builds.
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

arches=${*:-$(architectures)}

for arch in $arches; do
    target=$(cpu_of "$arch")-unknown-linux-gnu
    cross_built=${CARGO_TARGET_DIR:-target}/$target/${PROFILE/#dev/debug}
    built=$cross_built
    [ "$arch" != "$NATIVE" ] || built=${CARGO_TARGET_DIR:-target}/${PROFILE/#dev/debug}
    out=target/programs/$arch
    rm -rf "$out"
    mkdir -p "$out"

    ARCH=$arch packaging/release/build.sh
    for package in "${PACKAGES[@]%:*}"; do cp "$built/$package" "$out"; done

    packaging/release/cross-env.sh "$arch" cargo rustc --locked --profile "$PROFILE" --target "$target" \
        --package novacron-cli --bin novacron -- -C target-feature=+crt-static
    cp "$cross_built/novacron" "$out/novacron-static"
done
