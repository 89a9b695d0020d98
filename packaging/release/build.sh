#!/bin/bash
# Compiles the packaged programs. Arguments go to `cargo build`, and may add programs with --bin.
#
# Packages, benchmarks and tests on stock hosts all build through this script. It always selects the
# whole workspace, so that Cargo resolves the same features and compiles no crate twice.
#
#   PROFILE=dev    makes a debug build
#   ARCH=arm64     compiles for another architecture
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

arch=${ARCH:-$NATIVE} programs=("${PACKAGES[@]%:*}")
# Naming the native target would move the build to another directory.
[ "$arch" = "$NATIVE" ] || set -- --target "$(cpu_of "$arch")-unknown-linux-gnu" "$@"
# The control plane embeds the dashboard, and the agent the site page.
make --no-print-directory --silent dashboard
exec packaging/release/cross-env.sh "$arch" "${CARGO:-cargo}" build --locked --profile "$PROFILE" --workspace \
    --features novacron-controlplane/jemalloc "${programs[@]/#/--bin=}" "$@"
