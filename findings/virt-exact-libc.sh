#!/bin/bash
# virt 0.5.0, the Rust binding of libvirt, requires exactly libc 0.2.183. Cargo allows one 0.2 version
# of libc in a program, so a program that manages VMs cannot use a release that needs a newer one.
# `cargo update` only reports such releases as unchanged, without the reason. virt 0.4.3 has no such limit.
#
# Output with cargo 1.100:
#   tokio 1.55.1 with virt 0.4.3: resolves
#   tokio 1.55.1 with virt 0.5.0: conflict with libc = "=0.2.183"
#   parking_lot 0.13.0 with virt 0.4.3: resolves
#   parking_lot 0.13.0 with virt 0.5.0: conflict with libc = "=0.2.183"
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

# Prints whether version $2 of the crate $1, with the features $3, can be used with virt $4.
resolve() {
    rm -rf probe
    cargo new --quiet --vcs none probe
    printf '%s = { version = "=%s", features = [%s] }\nvirt = "=%s"\n' "$@" >>probe/Cargo.toml
    if cargo generate-lockfile --manifest-path probe/Cargo.toml 2>log; then
        echo resolves
    else
        echo "conflict with $(grep -o -m 1 'libc = "=[0-9.]*"' log)"
    fi
}

check() {
    old=$(resolve "$@" 0.4.3)
    new=$(resolve "$@" 0.5.0)
    printf '%s %s with virt %s: %s\n' "$1" "$2" 0.4.3 "$old" "$1" "$2" 0.5.0 "$new"
    [ "$old" = resolves ]
    [ "$new" = 'conflict with libc = "=0.2.183"' ]
}

check tokio 1.55.1 '"net"'
check parking_lot 0.13.0 ''
