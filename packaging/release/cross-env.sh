#!/bin/bash
# Runs a command with the environment in which Cargo builds for a Debian architecture.
#
#   packaging/release/cross-env.sh arm64 cargo build --target aarch64-unknown-linux-gnu
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

[ $# -ge 2 ] || die "usage: $0 ARCHITECTURE COMMAND..."
arch=$1
cpu=$(cpu_of "$arch")
target=$cpu-unknown-linux-gnu

# Arm systems use 4, 16 or 64 KiB pages, and jemalloc supports page sizes up to this power of two.
[ "$arch" != arm64 ] || export JEMALLOC_SYS_WITH_LG_PAGE=16

if [ "$arch" != "$NATIVE" ]; then
    if [ ! -d "$(rustc --print target-libdir --target "$target")" ]; then
        rustup target add "$target" >&2 ||
            die "cannot install Rust's standard library for $target: put a toolchain that has it on PATH"
    fi
    make_sysroot "$arch"
    root=$CACHE/sysroot-$arch
    libraries=$root/usr/lib/$cpu-linux-gnu
    name=${target//-/_}
    export "CC_$name=$cpu-linux-gnu-gcc" "AR_$name=$cpu-linux-gnu-ar"
    export "PKG_CONFIG_SYSROOT_DIR_$name=$root" "PKG_CONFIG_LIBDIR_$name=$libraries/pkgconfig"
    export "CARGO_TARGET_${name^^}_LINKER=$cpu-linux-gnu-gcc"
    # The linker also opens the libraries that libvirt and libnbd depend on.
    export "CARGO_TARGET_${name^^}_RUSTFLAGS=-L $libraries -C link-arg=-Wl,-rpath-link,$libraries:$root/lib/$cpu-linux-gnu"
fi
exec "${@:2}"
