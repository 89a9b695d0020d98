#!/bin/bash
# Runs the tests that depend most on libvirt and QEMU with the packages of each Debian release in
# RELEASES. Arguments select other tests. A failed test leaves its logs in target/versions/RELEASE/failed.
set -euo pipefail
cd "$(dirname "$0")/../.."
export PATH=$PATH:/usr/sbin

# Runs the test programs in the release $1. The caller provides private namespaces.
enter() {
    local lab=$PWD/target/versions/$1 status=0 program
    local root=$lab/run/root
    rm -rf "$lab/run"
    mkdir -p "$lab"/run/{root,upper,work,tmp} "$lab/kernel"
    # Stock hosts are made from the same directory, so it must stay unchanged.
    mount -t overlay -o "lowerdir=target/hosts/$1/root,upperdir=$lab/run/upper,workdir=$lab/run/work" overlay "$root"
    mount --bind "$lab/run/tmp" "$root/var/tmp"
    mount --bind --mkdir . "$root$PWD"
    mount --bind "$lab" "$root$PWD/target/lab"
    mount --bind target/lab/kernel "$root$PWD/target/lab/kernel"
    mount --rbind /dev "$root/dev"
    mount --rbind /sys "$root/sys"
    mount -t proc proc "$root/proc"
    # The tests enter mount namespaces, which would leave a chroot.
    pivot_root "$root" "$root/mnt"
    cd "$PWD"
    hash -r
    umount --lazy /mnt
    ip link set lo up
    echo "Debian $1: $(libvirtd --version), $(qemu-img --version | sed -n 1p)"
    for program in $PROGRAMS; do
        NOVACRON_BIN_DIR=$PWD/target/debug "$program" --test-threads 64 "${@:2}" || status=1
    done
    exit $status
}
[ "${1:-}" != --enter ] || enter "${@:2}"

# Selecting the whole workspace reuses the build of the default suite.
PROGRAMS=$("${CARGO:-cargo}" build --locked --workspace --bins --tests --message-format json-render-diagnostics |
    jq -r 'select(.target.src_path // "" | test("/(tests|controlplane/core)/tests/it/main.rs$")).executable')
[ -n "$PROGRAMS" ] || { echo "cannot find the test programs" >&2; exit 1; }
[ $# -gt 0 ] || set -- guests::model:: storage::copies:: cpu_generations

as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
as_root tests/scripts/lab/kernel.sh >/dev/null
failed=
for release in ${RELEASES:-bookworm trixie sid}; do
    as_root tests/hosts/debian-root.sh "$release" >/dev/null
    as_root env PROGRAMS="$PROGRAMS" unshare --mount --net --pid --kill-child \
        tests/scripts/versions.sh --enter "$release" "$@" || failed+=" $release"
    as_root rm -rf "target/versions/$release/run"
done
[ -z "$failed" ] || { echo "failed on:$failed" >&2; exit 1; }
