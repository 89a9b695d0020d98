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
crates=("${PACKAGES[@]/#*:/--package=}")
# The control plane embeds the dashboard.
make --no-print-directory dashboard

for arch in $arches; do
    target=$(cpu_of "$arch")-unknown-linux-gnu
    built=${CARGO_TARGET_DIR:-target}/$target/${PROFILE/#dev/debug}
    out=target/programs/$arch
    options=(--locked --profile "$PROFILE" --target "$target")
    rm -rf "$out"
    mkdir -p "$out"

    packaging/release/cross-env.sh "$arch" cargo build "${options[@]}" "${crates[@]}" \
        --features novacron-controlplane/jemalloc
    for package in "${PACKAGES[@]%:*}"; do cp "$built/$package" "$out"; done

    packaging/release/cross-env.sh "$arch" cargo rustc "${options[@]}" --package novacron-cli \
        --bin novacron -- -C target-feature=+crt-static
    cp "$built/novacron" "$out/novacron-static"
done
